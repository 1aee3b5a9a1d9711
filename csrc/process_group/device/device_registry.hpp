// Finds the kernels and the allocator for a type of device.
#pragma once

#include <c10/core/Device.h>

#include "engine/device_memory.hpp"

namespace papilio::pg {

// The memory of a kind of device. Null: this build has no kernels for it.
device::DeviceMemory* deviceMemory(c10::DeviceType type);
// For a device of tests; `memory` lives as long as the process.
void registerDeviceMemory(c10::DeviceType type, device::DeviceMemory* memory);

}  // namespace papilio::pg
