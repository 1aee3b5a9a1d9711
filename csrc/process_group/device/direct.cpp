#include "process_group/device/direct.hpp"

#include <ATen/DeviceAccelerator.h>
#include <c10/core/impl/VirtualGuardImpl.h>

#include <atomic>

#include "process_group/device/device_registry.hpp"
#include "ucx_transport/ucx_transport.hpp"

namespace papilio::pg {

namespace {

std::atomic<engine::DeviceWork*> direct_work{nullptr};

// Null if torch has no accelerator here, or this build has no kernels for it.
device::DeviceMemory* acceleratorMemory() {
  const auto type = at::getAccelerator(/*checked=*/false);
  auto* memory = type ? deviceMemory(*type) : nullptr;
  return memory != nullptr && c10::impl::VirtualGuardImpl(*type).deviceCount() > 0 ? memory
                                                                                   : nullptr;
}

}  // namespace

std::string obstacleToDirect() {
  if (acceleratorMemory() == nullptr)
    return "torch has no device here that this build of papilio has kernels for";
  return ucx::obstacleToDevices();
}

std::optional<device::Kind> directKind(const std::string& gpu_direct,
                                       const std::function<void(const std::string&)>& log) {
  if (gpu_direct == "off") return std::nullopt;
  const auto* memory = acceleratorMemory();
  const std::string why = gpu_direct == "on" && memory != nullptr ? "" : obstacleToDirect();
  if (why.empty()) return memory->kind();
  log("gpu_direct='" + gpu_direct + "', but tensors on devices go through host memory: " + why);
  return std::nullopt;
}

c10::Device chooseDirectDevice(c10::Device device) {
  static const c10::Device chosen = [device] {
    auto* memory = deviceMemory(device.type());
    TORCH_CHECK_VALUE(memory != nullptr, "papilio: gpu_direct has no kernels for tensors on ",
                      device, "; set gpu_direct='off'");
    direct_work = new engine::DeviceWork(*memory, device.index());
    return device;
  }();
  return chosen;
}

engine::DeviceWork* directWork() { return direct_work; }

}  // namespace papilio::pg
