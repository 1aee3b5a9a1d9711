// Prints checksums of fixed data, so that processors can be compared, and verifies the copies.
#include <sys/auxv.h>

#include <cstdio>
#include <cstdlib>
#include <random>
#include <vector>

#include "core/checksum.hpp"
#include "core/crc32c.hpp"

// Every processor that QEMU emulates has both extensions, so the linker lets the test hide them.
unsigned long realAuxval(unsigned long type) asm("__real_getauxval");
unsigned long maskedAuxval(unsigned long type) asm("__wrap_getauxval");
unsigned long maskedAuxval(unsigned long type) {
  const char* hidden = type == AT_HWCAP ? std::getenv("HIDDEN_HWCAP") : nullptr;
  return realAuxval(type) & ~(hidden != nullptr ? std::strtoul(hidden, nullptr, 10) : 0);
}

namespace {

using namespace papilio;
using Bytes = std::vector<std::byte>;

bool print(std::span<const std::byte> data, Store how) {
  const Bytes old(data.rbegin(), data.rend());
  Bytes copied = old, replaced = old, verified = old, saved(data.size());
  IntermediateChecksums intermediates{};
  RunningChecksum running;
  running.storeIntermediatesIn(&intermediates);
  const std::uint32_t sum = running.end(data);
  std::printf("%zu %08x %08x %08x %08x\n", data.size(), sum, checksum(data, 7), crc32c(data, 7),
              crc32c(std::as_bytes(std::span(intermediates))));
  return copyWithChecksum(copied.data(), data, how) == sum &&
         replaceWithChecksum(replaced.data(), data, saved.data(), how) == sum &&
         copyIfIntact(verified.data(), data, intermediates, sum, how) &&
         std::ranges::equal(copied, data) && replaced == copied && verified == copied &&
         saved == old;
}

}  // namespace

int main() {
  std::mt19937 random(1);  // NOLINT(bugprone-random-generator-seed): all runs need the same data
  Bytes bytes(400'000);
  for (auto& byte : bytes) byte = static_cast<std::byte>(random());
  for (std::size_t size = 0; size < 300'000; size += size < 512 ? 1 : size / 8) {
    const Store how = size % 2 == 0 ? Store::past : Store::through;
    if (!print(std::span(bytes).subspan(size % 67, size), how)) return 1;
  }
  return 0;
}
