// What each libFuzzer target defines; entry.cpp connects it to libFuzzer.
#pragma once

#include <cstddef>
#include <cstdlib>
#include <span>
#include <vector>

namespace papilio::fuzz {

using Bytes = std::vector<std::byte>;

// Valid inputs that the fuzzer starts from.
std::vector<Bytes> seeds();
// Parses one input, checks the properties of the result, and returns whether it was accepted.
bool parseOne(std::span<const std::byte> input);

inline void require(bool holds) {
  if (!holds) std::abort();
}

}  // namespace papilio::fuzz
