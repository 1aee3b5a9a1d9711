#include <cstdint>
#include <filesystem>
#include <fstream>
#include <string>

#include "fuzz/fuzz.hpp"

// Writes the seeds into the corpus, which is the last argument. A seed that the parser refuses
// would mean that the target tests nothing but the first check.
extern "C" [[gnu::visibility("default")]] int LLVMFuzzerInitialize(const int* argc, char*** argv) {
  const std::filesystem::path corpus = (*argv)[*argc - 1];
  int number = 0;
  for (const auto& seed : papilio::fuzz::seeds()) {
    papilio::fuzz::require(papilio::fuzz::parseOne(seed));
    if (!std::filesystem::is_directory(corpus)) continue;
    std::ofstream(corpus / ("seed-" + std::to_string(number++)), std::ios::binary)
        .write(reinterpret_cast<const char*>(seed.data()), std::ssize(seed));
  }
  return 0;
}

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  papilio::fuzz::parseOne(std::as_bytes(std::span(data, size)));
  return 0;
}
