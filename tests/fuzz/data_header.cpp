// An accepted data header encodes to the bytes that it was parsed from.
#include <algorithm>
#include <cstring>

#include "core/crc32c.hpp"
#include "core/wire.hpp"
#include "fuzz/fuzz.hpp"

namespace papilio::fuzz {

std::vector<Bytes> seeds() {
  std::vector<Bytes> out;
  const auto add = [&](MessageType type, std::uint16_t flags) {
    DataHeader header;
    header.type = type;
    header.flags = flags;
    header.seq = Seq{1};
    header.schema = SchemaHash{1};
    EncodedHeader encoded;
    encode(header, encoded);
    out.emplace_back(encoded.view().begin(), encoded.view().end());
  };
  add(MessageType::contribution, 0);
  add(MessageType::contribution, kOfHost);
  add(MessageType::result, 0);
  add(MessageType::result, kPassedOn | kNonFiniteDropped);
  add(MessageType::block, kHasIntermediates);
  add(MessageType::piece, 0);
  return out;
}

bool parseOne(std::span<const std::byte> input) {
  DataHeader header;
  Bytes bytes(input.begin(), input.end());
  if (parse(input, header) == ParseError::crc) {  // a sender can compute it, but a fuzzer cannot
    constexpr std::size_t kCrcAt = kHeaderBytes - sizeof(std::uint32_t);
    const std::uint32_t crc = crc32c(input.subspan(kHeaderBytes), crc32c(input.first(kCrcAt)));
    std::memcpy(&bytes[kCrcAt], &crc, sizeof crc);
  }
  if (parse(bytes, header) != ParseError::none) return false;
  EncodedHeader encoded;
  encode(header, encoded);
  require(std::ranges::equal(encoded.view(), bytes) && header.src.value < kMaxRanks);
  return true;
}

}  // namespace papilio::fuzz
