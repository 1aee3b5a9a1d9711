#include "process_group/device/device_registry.hpp"

#include <map>
#include <mutex>

#ifdef PAPILIO_CUDA
#include "cuda/cuda_memory.hpp"
#endif

namespace papilio::pg {

namespace {

std::mutex registry_mutex;
std::map<c10::DeviceType, device::DeviceMemory*>& registry() {
  static auto* memories = new std::map<c10::DeviceType, device::DeviceMemory*>;
  return *memories;
}

}  // namespace

void registerDeviceMemory(c10::DeviceType type, device::DeviceMemory* memory) {
  std::lock_guard lock(registry_mutex);
  registry()[type] = memory;
}

device::DeviceMemory* deviceMemory(c10::DeviceType type) {
  std::lock_guard lock(registry_mutex);
  if (const auto found = registry().find(type); found != registry().end()) return found->second;
#ifdef PAPILIO_CUDA
  if (type == c10::kCUDA) return &cuda::cudaMemory();
#endif
  return nullptr;
}

}  // namespace papilio::pg
