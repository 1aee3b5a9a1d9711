// engine::CommonMemory as a sealed memfd. The kernel frees it when the last process lets go of it.
#pragma once

#include <cstdint>
#include <memory>

#include "engine/transport.hpp"

namespace papilio::shm {

// Both throw std::runtime_error that says why not.
std::unique_ptr<engine::CommonMemory> makeCommon(std::uint64_t bytes);
std::unique_ptr<engine::CommonMemory> openCommon(std::uint32_t pid, std::uint32_t handle,
                                                 std::uint64_t bytes);

}  // namespace papilio::shm
