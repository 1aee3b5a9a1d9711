// device::DeviceMemory of the fake device: its memory and its kernels,
// which are the bodies of the CUDA ones, on the fake streams.
#pragma once

#include "engine/device_memory.hpp"

namespace fake {

papilio::device::DeviceMemory& deviceMemory();
// How many averages were launched in this process, copies included.
int averages();
int averagingDevice();  // the index that papilio selected last; -1 if it has selected none

}  // namespace fake
