#include "process_group/device/direct.hpp"

#include <ATen/DeviceAccelerator.h>
#include <c10/core/impl/VirtualGuardImpl.h>

#include <map>
#include <memory>
#include <mutex>
#include <utility>

#include "process_group/device/device_registry.hpp"
#include "ucx_transport/ucx_transport.hpp"

namespace papilio::pg {

std::optional<c10::Device> ownDevice() {
  const auto type = at::getAccelerator(/*checked=*/false);
  if (!type || deviceMemory(*type) == nullptr) return std::nullopt;
  const c10::impl::VirtualGuardImpl guard(*type);
  if (guard.deviceCount() == 0) return std::nullopt;
  return guard.getDevice();
}

std::string obstacleToDirect() {
  if (!ownDevice()) return "torch has no device here that this build of papilio has kernels for";
  return ucx::obstacleToDevices();
}

std::optional<device::Kind> directKind(const std::string& gpu_direct,
                                       const std::function<void(const std::string&)>& log) {
  if (gpu_direct == "off") return std::nullopt;
  const auto device = ownDevice();
  const std::string why = gpu_direct == "on" && device ? "" : obstacleToDirect();
  if (why.empty()) return deviceMemory(device->type())->kind();
  log("gpu_direct='" + gpu_direct + "', but tensors on devices go through host memory: " + why);
  return std::nullopt;
}

engine::LaneFactory onDevice(c10::Device device, engine::LaneFactory lanes) {
  lanes.transport = [device, open = std::move(lanes.transport)](engine::TransportObserver& observer,
                                                                ProcessId self) {
    deviceMemory(device.type())->exchangeCurrent(device.index());
    return open(observer, self);
  };
  return lanes;
}

engine::DeviceWork& workOn(c10::Device device) {
  static std::mutex mutex;
  static auto* all = new std::map<std::pair<c10::DeviceType, int>, engine::DeviceWork*>;
  std::lock_guard lock(mutex);
  auto*& work = (*all)[{device.type(), device.index()}];
  if (work == nullptr) {
    work = new engine::DeviceWork(*deviceMemory(device.type()), device.index());
  }
  return *work;
}

}  // namespace papilio::pg
