#include "core/wire.hpp"

#include <cstring>
#include <initializer_list>

#include "core/bytes.hpp"
#include "core/crc32c.hpp"
#include "core/shape_wire.hpp"

namespace papilio {
namespace {

constexpr std::uint32_t kMagic = 0x4c495050;  // "PPIL"
constexpr std::uint16_t kOfResult = kPassedOn | kNonFiniteDropped;
constexpr std::uint16_t kOfContribution = kOfHost | kListens | kBansReducer | kToRelay | kFromRelay;

// The first 60 bytes as they lie on the wire; the CRC word follows, then the extension.
struct Fixed {
  std::uint32_t magic;
  std::uint8_t version;
  std::uint8_t type;
  std::uint16_t flags;
  std::uint32_t group;
  std::uint32_t incarnation;
  std::uint32_t view;
  std::uint32_t src;
  std::uint64_t seq;
  std::uint64_t schema;
  std::uint32_t chunk;
  std::uint32_t payload_bytes;
  std::uint32_t payload_checksum;
  float weight;
  std::uint16_t attempt;
  std::uint16_t result_digest;
};
constexpr std::size_t kFixedBytes = 60;
static_assert(sizeof(Fixed) == 64 && offsetof(Fixed, result_digest) == kFixedBytes - 2);

std::size_t extensionBytes(MessageType type, std::uint16_t flags) {
  switch (type) {
    case MessageType::contribution:
      return kShapeBytes + sizeof(Seq) + ((flags & kOfHost) != 0 ? 2 * kSetBytes : 0) +
             ((flags & kFromRelay) != 0 ? sizeof(double) : 0);
    case MessageType::result:
      return sizeof(double) + sizeof(Seq) + kSetBytes +
             ((flags & kPassedOn) != 0 ? kShapeBytes : 0) +
             ((flags & kNonFiniteDropped) != 0 ? kSetBytes : 0);
    case MessageType::block:
    case MessageType::piece:
      return (flags & kHasIntermediates) != 0 ? sizeof(IntermediateChecksums) : 0;
  }
  return 0;
}

std::uint32_t headerCrc(std::span<const std::byte> bytes) {
  return crc32c(bytes.subspan(kHeaderBytes), crc32c(bytes.first(kFixedBytes)));
}

void writeExtension(const DataHeader& header, std::byte* to) {
  const auto writeSets = [&](std::initializer_list<const ContributorSet*> sets) {
    for (const ContributorSet* set : sets) {
      std::memcpy(to, set->words().data(), kMaxRanks / 8);
      to += kMaxRanks / 8;
    }
  };
  if (header.type == MessageType::contribution) {
    writeShapeTo(to, header.shape);
    to += kShapeBytes;
    std::memcpy(to, &header.open.value, sizeof header.open.value);
    to += sizeof header.open.value;
    if ((header.flags & kOfHost) != 0) writeSets({&header.contributors, &header.nonfinite});
    if ((header.flags & kFromRelay) != 0) std::memcpy(to, &header.weight_sum, sizeof(double));
  } else if (header.type == MessageType::result) {
    std::memcpy(to, &header.weight_sum, sizeof header.weight_sum);
    to += sizeof header.weight_sum;
    std::memcpy(to, &header.open.value, sizeof header.open.value);
    to += sizeof header.open.value;
    if ((header.flags & kPassedOn) != 0) {
      writeShapeTo(to, header.shape);
      to += kShapeBytes;
    }
    writeSets({&header.contributors});
    if ((header.flags & kNonFiniteDropped) != 0) writeSets({&header.nonfinite});
  } else if ((header.flags & kHasIntermediates) != 0) {
    static_assert(kHeaderBytes + sizeof(IntermediateChecksums) <= kMaxEncodedHeader);
    std::memcpy(to, header.intermediates.data(), sizeof(IntermediateChecksums));
  }
}

bool readExtension(std::span<const std::byte> bytes, DataHeader& out) {
  ByteReader reader(bytes);
  const auto readSets = [&](std::initializer_list<ContributorSet*> sets) {
    for (ContributorSet* set : sets) {
      for (std::uint32_t w = 0; w < ContributorSet::kWords; ++w) {
        set->setWord(w, reader.read<std::uint64_t>());
      }
    }
  };
  const auto takeShape = [&] {
    const auto shape = readShape(reader);
    if (shape) out.shape = *shape;
    return shape.has_value();
  };
  if (out.type == MessageType::contribution) {
    if (!takeShape()) return false;
    out.open = Seq{reader.read<std::uint64_t>()};
    if ((out.flags & kOfHost) != 0) readSets({&out.contributors, &out.nonfinite});
    if ((out.flags & kFromRelay) != 0) out.weight_sum = reader.read<double>();
  } else if (out.type == MessageType::result) {
    out.weight_sum = reader.read<double>();
    out.open = Seq{reader.read<std::uint64_t>()};
    if ((out.flags & kPassedOn) != 0 && !takeShape()) return false;
    readSets({&out.contributors});
    if ((out.flags & kNonFiniteDropped) != 0) readSets({&out.nonfinite});
  } else if ((out.flags & kHasIntermediates) != 0) {
    for (std::uint32_t& intermediate : out.intermediates)
      intermediate = reader.read<std::uint32_t>();
  }
  return reader.exhausted();
}

}  // namespace

void encode(const DataHeader& header, EncodedHeader& out) {
  Fixed fixed{};
  fixed.magic = kMagic;
  fixed.version = kWireVersion;
  fixed.type = static_cast<std::uint8_t>(header.type);
  fixed.flags = header.flags;
  fixed.group = header.group.value;
  fixed.incarnation = header.incarnation.value;
  fixed.view = header.view.value;
  fixed.src = header.src.value;
  fixed.seq = header.seq.value;
  fixed.schema = header.schema.value;
  fixed.chunk = header.chunk.value;
  fixed.payload_bytes = header.payload_bytes;
  fixed.payload_checksum = header.payload_checksum;
  fixed.weight = header.weight;
  fixed.attempt = header.attempt;
  fixed.result_digest = header.result_digest;
  std::memcpy(out.bytes.data(), &fixed, kFixedBytes);
  writeExtension(header, out.bytes.data() + kHeaderBytes);
  out.size = static_cast<std::uint32_t>(kHeaderBytes + extensionBytes(header.type, header.flags));
  const std::uint32_t crc = headerCrc(out.view());
  std::memcpy(out.bytes.data() + kFixedBytes, &crc, sizeof crc);
}

ParseError parse(std::span<const std::byte> bytes, DataHeader& out) {
  if (bytes.size() < kHeaderBytes) return ParseError::length;
  Fixed fixed{};
  std::memcpy(&fixed, bytes.data(), kFixedBytes);
  if (fixed.magic != kMagic) return ParseError::magic;
  if (fixed.version != kWireVersion) return ParseError::version;
  if (fixed.type < 1 || fixed.type > 4) return ParseError::type;
  const auto type = static_cast<MessageType>(fixed.type);
  if (bytes.size() != kHeaderBytes + extensionBytes(type, fixed.flags)) return ParseError::length;
  std::uint32_t crc;
  std::memcpy(&crc, bytes.data() + kFixedBytes, sizeof crc);
  if (crc != headerCrc(bytes)) return ParseError::crc;
  const std::uint16_t known = type == MessageType::result         ? kOfResult
                              : type == MessageType::contribution ? kOfContribution
                                                                  : kHasIntermediates;
  const bool legal = (fixed.flags & ~known) == 0 &&
                     (fixed.result_digest == 0 || type == MessageType::contribution) &&
                     fixed.src < kMaxRanks && fixed.seq != 0 && fixed.schema != 0;
  if (!legal) return ParseError::range;
  out = DataHeader{};
  out.type = type;
  out.flags = fixed.flags;
  out.group = GroupId{fixed.group};
  out.incarnation = Incarnation{fixed.incarnation};
  out.view = ViewNumber{fixed.view};
  out.src = Rank{fixed.src};
  out.seq = Seq{fixed.seq};
  out.schema = SchemaHash{fixed.schema};
  out.chunk = ChunkIndex{fixed.chunk};
  out.payload_bytes = fixed.payload_bytes;
  out.payload_checksum = fixed.payload_checksum;
  out.weight = fixed.weight;
  out.attempt = fixed.attempt;
  out.result_digest = fixed.result_digest;
  return readExtension(bytes.subspan(kHeaderBytes), out) ? ParseError::none : ParseError::range;
}

const char* name(ParseError error) {
  switch (error) {
    case ParseError::none: return "none";
    case ParseError::length: return "length";
    case ParseError::magic: return "magic";
    case ParseError::version: return "version";
    case ParseError::crc: return "crc";
    case ParseError::type: return "type";
    case ParseError::range: return "range";
  }
  return "unknown";
}

}  // namespace papilio
