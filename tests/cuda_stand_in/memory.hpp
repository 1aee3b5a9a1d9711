// The capacity of the current GPU's memory. Thread-safe.
#pragma once

#include <cstddef>

namespace stand_in {

std::size_t totalMemory();
std::size_t freeMemory();
// For what a library allocates outside torch. Returns false if there is not that much left.
bool reserveMemory(std::size_t bytes);
void returnMemory(int device, std::size_t bytes);

}  // namespace stand_in
