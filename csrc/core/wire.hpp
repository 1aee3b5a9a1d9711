// The header of every data message. It has 64 little-endian bytes, of which the last four are a
// CRC32C of the other 60 and of the extension. The type and the flags determine the extension's
// size. No field is trusted until parse() has accepted the header.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>

#include "core/checksum.hpp"
#include "core/contributor_set.hpp"
#include "core/ids.hpp"
#include "core/round_shape.hpp"

namespace papilio {

inline constexpr std::uint8_t kWireVersion = 30;

enum class MessageType : std::uint8_t {
  contribution = 1,  // x_i of one chunk, to its reducer
  result = 2,        // averaged chunk, from a reducer or a holder
  block = 3,         // piece of a strict collective
  piece = 4,         // piece of a point-to-point message; `seq` is the sender's name for it
};

// Flags of a RESULT.
inline constexpr std::uint16_t kPassedOn = 1;  // instead of data: its sender has it already
inline constexpr std::uint16_t kNonFiniteDropped =
    2;  // contributions with NaN or Inf are not in it
// Flags of a CONTRIB.
inline constexpr std::uint16_t kOfHost = 4;        // stands for the ranks in `contributors`
inline constexpr std::uint16_t kListens = 8;       // no data, but the result is wanted
inline constexpr std::uint16_t kBansReducer = 32;  // the sender has banned the reducer
inline constexpr std::uint16_t kToRelay = 64;      // the receiver adds it to a partial sum
inline constexpr std::uint16_t kFromRelay = 128;   // a partial sum; implies kOfHost
// Flag of a block or a piece.
inline constexpr std::uint16_t kHasIntermediates = 16;

struct DataHeader {
  MessageType type = MessageType::contribution;
  std::uint16_t flags = 0;
  GroupId group;
  Incarnation incarnation;  // of the sender's process
  ViewNumber view;
  Rank src;
  Seq seq;
  SchemaHash schema;
  ChunkIndex chunk;
  // Of a result: the rank that made it. Of a block: the phase of the strict collective.
  std::uint16_t attempt = 0;
  std::uint32_t payload_bytes = 0;
  std::uint32_t payload_checksum = 0;  // core/checksum.hpp; 0 and unchecked with integrity="header"
  float weight = 1.0F;                 // of the contribution: the sum of those it stands for
  // Of a contribution: what its sender got from one reducer some rounds ago
  // (fault/validation/digest_check.hpp).
  std::uint16_t result_digest = 0;

  // The extension of a contribution, and of a result with kPassedOn. It lets the reducer open the
  // round before its own rank enters.
  RoundShape shape;
  // Extension of a result: who is in it, and the sum of their weights. With kOfHost that of a
  // contribution: whose data it is. With kFromRelay, a contribution has `weight_sum` too.
  ContributorSet contributors;
  ContributorSet nonfinite;  // with kNonFiniteDropped or kOfHost: whose data had NaN or Inf
  double weight_sum = 0.0;
  // Of both: the oldest round with which the sender, or for a result anybody, is not through.
  Seq open;
  IntermediateChecksums intermediates{};  // the extension with kHasIntermediates

  bool operator==(const DataHeader&) const = default;
};

inline constexpr std::size_t kHeaderBytes = 64;
inline constexpr std::size_t kSetBytes = kMaxRanks / 8;
inline constexpr std::size_t kMaxEncodedHeader = kHeaderBytes + 16 + kShapeBytes + 2 * kSetBytes;

// Fixed storage for one encoded header; lives as long as the send that uses it.
struct EncodedHeader {
  std::array<std::byte, kMaxEncodedHeader> bytes;
  std::uint32_t size = 0;
  std::span<const std::byte> view() const { return {bytes.data(), size}; }
};

void encode(const DataHeader& header, EncodedHeader& out);

enum class ParseError : std::uint8_t { none, length, magic, version, crc, type, range };
const char* name(ParseError error);

// Fills `out` and returns none, or says what is wrong. `range`: a field outside its legal values.
ParseError parse(std::span<const std::byte> bytes, DataHeader& out);

}  // namespace papilio
