#include "core/codec.hpp"

namespace papilio {
namespace {

bool hasScales(Codec codec) {
  return codec == Codec::fp16 || codec == Codec::int8 || codec == Codec::int4 ||
         codec == Codec::int2;
}

std::uint64_t valueBytes(Codec codec, std::size_t element_size, std::uint64_t numel) {
  switch (codec) {
    case Codec::bf16:
    case Codec::fp16: return 2 * numel;
    case Codec::int8: return numel;
    case Codec::int4: return (numel + 1) / 2;
    case Codec::int2: return (numel + 3) / 4;
    case Codec::raw: break;
  }
  return element_size * numel;
}

}  // namespace

std::string_view name(Codec codec) {
  switch (codec) {
    case Codec::raw: return "raw";
    case Codec::bf16: return "bf16";
    case Codec::fp16: return "fp16";
    case Codec::int8: return "int8";
    case Codec::int4: return "int4";
    case Codec::int2: return "int2";
  }
  return "unknown codec";
}

Codec codecFor(Codec wanted, std::size_t element_size, std::uint64_t numel) {
  const bool shorter = valueBytes(wanted, element_size, 1) < element_size;
  return shorter && element_size <= 4 && numel >= kCodecBlock ? wanted : Codec::raw;
}

std::uint64_t payloadBytes(Codec wanted, std::size_t element_size, std::uint64_t numel) {
  const Codec codec = codecFor(wanted, element_size, numel);
  return valueBytes(codec, element_size, numel) + (hasScales(codec) ? scaleBytes(numel) : 0);
}

std::uint64_t elementsWithin(Codec wanted, std::size_t element_size, std::uint64_t bytes) {
  const Codec codec = codecFor(wanted, element_size, kCodecBlock);
  if (!hasScales(codec)) return bytes / valueBytes(codec, element_size, 1);
  std::uint64_t blocks = bytes / (valueBytes(codec, element_size, kCodecBlock) + sizeof(float));
  // The padding behind the scales may not fit.
  while (payloadBytes(codec, element_size, blocks * kCodecBlock) > bytes) --blocks;
  return blocks * kCodecBlock;
}

}  // namespace papilio
