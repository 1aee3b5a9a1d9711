// Options.gpu_direct: averages of tensors on devices that are made there, of data that goes from
// device to device (docs/adr/0024).
#pragma once

#include <c10/core/Device.h>

#include <functional>
#include <optional>
#include <string>

#include "engine/memory/device_work.hpp"

namespace papilio::pg {

// Why data can not go from a GPU here to one of another host; empty: it can.
std::string obstacleToDirect();

// What `gpu_direct` ("off", "auto", "on") means in this process; nullopt: tensors on devices go
// through host memory, and `log` is told why.
std::optional<device::Kind> directKind(const std::string& gpu_direct,
                                       const std::function<void(const std::string&)>& log);

// Returns the device on which this process reduces, which is the one that the first call names.
// Throws std::runtime_error.
c10::Device chooseDirectDevice(c10::Device device);
// Null until the device is chosen; then it lives as long as the process. Never blocks.
engine::DeviceWork* directWork();

}  // namespace papilio::pg
