// Options.gpu_direct: averages of tensors on devices that are made there, of data that goes from
// device to device (docs/adr/0024).
#pragma once

#include <c10/core/Device.h>

#include <functional>
#include <optional>
#include <string>

#include "engine/engine.hpp"
#include "engine/memory/device_work.hpp"

namespace papilio::pg {

// Of the kind that torch uses here, the one that is the calling thread's; nullopt: there is none,
// or this build has no kernels for it.
std::optional<c10::Device> ownDevice();

// Why data can not go from a GPU here to one of another host; empty: it can.
std::string obstacleToDirect();

// What `gpu_direct` ("off", "auto", "on") means in this process; nullopt: tensors on devices go
// through host memory, and `log` is told why.
std::optional<device::Kind> directKind(const std::string& gpu_direct,
                                       const std::function<void(const std::string&)>& log);

// UCX wants the thread that uses it to have a device.
engine::LaneFactory onDevice(c10::Device device, engine::LaneFactory lanes);

// Made when it is first asked for; lives as long as the process. Throws std::runtime_error.
engine::DeviceWork& workOn(c10::Device device);

}  // namespace papilio::pg
