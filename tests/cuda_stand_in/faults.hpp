// The faults that tests have armed for kernels and copies. README.md lists them. Thread-safe.
#pragma once

#include <driver_types.h>

#include <cstddef>
#include <string>

// Arms one fault for a kernel or for a direction of copies, in place of its last one. `skipped`
// launches pass first.
extern "C" void standInSpoil(const char* target, const char* fault, int skipped);

namespace stand_in {

inline constexpr cudaError_t kInjectedError = cudaErrorECCUncorrectable;

// The fault of this launch, or an empty string.
std::string takeFault(const std::string& target);
// A stream's thread calls this before the work, and runs the work if it returns true. It counts the
// fault and leaves those that change data to the caller.
bool fireFault(const std::string& fault);
// Flips a bit in the middle of a buffer. In an array of floats, that is a bit of an exponent.
void flipBit(std::byte* data, std::size_t bytes, std::byte bit = std::byte{0x10});
// It is read on each call, because ranks are forked from a process that has loaded the stand-in.
bool environmentHas(const char* variable, const char* value);

}  // namespace stand_in
