// The allocations of this process, and the capacity of the current GPU's memory. Thread-safe.
#pragma once

#include <driver_types.h>

#include <cstddef>

namespace stand_in {

std::size_t totalMemory();
std::size_t freeMemory();
// For what a library allocates outside torch. Returns false if there is not that much left.
bool reserveMemory(std::size_t bytes);
void returnMemory(int device, std::size_t bytes);

// A place is a device's number, or one of these.
inline constexpr int kPinned = -1;
inline constexpr int kPageable = -2;

// torch allocates through the runtime, and Papilio allocates its slabs through the driver.
enum class Origin { runtime, driver, registration };

// Where an address lies.
struct Location {
  int place = kPageable;
  Origin origin = Origin::registration;
  const std::byte* block = nullptr;  // the address that the allocation has returned
  std::size_t block_bytes = 0;
  std::size_t remaining = 0;  // the bytes from the address to the end of the block
  std::byte* data = nullptr;  // the address at which the CPU can reach these bytes

  bool isDevice() const { return place >= 0; }
  bool isSlab() const { return origin == Origin::driver; }
};

Location locate(const void* address);
inline std::byte* reachable(const void* address) { return locate(address).data; }

// The CPU cannot access the address of device memory that the driver has allocated.
cudaError_t allocate(void** out, std::size_t bytes, int place, Origin origin);
cudaError_t registerHostMemory(void* data, std::size_t bytes);
// These two wait until the device is idle.
cudaError_t release(void* address);
cudaError_t unregisterHostMemory(void* data);

}  // namespace stand_in
