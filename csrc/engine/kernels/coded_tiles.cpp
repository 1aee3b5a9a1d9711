#include "engine/kernels/coded_tiles.hpp"

#include <algorithm>
#include <array>
#include <bit>
#include <cstring>

#include "engine/kernels/clones.hpp"
#include "engine/kernels/half.hpp"
#include "engine/kernels/two_bits.hpp"

namespace papilio::engine::tile {
namespace {

constexpr std::uint32_t kMagnitude = 0x7fffffffu;
constexpr std::uint32_t kInfinity = 0x7f800000u;
constexpr std::uint32_t kNan = 0x7fc00000u;
constexpr int kNanCode = -128;
// Added to a small number it leaves the nearest integer (even, of two) in the lowest bits.
constexpr float kRound = 12582912.0F;  // 1.5 * 2^23

PAPILIO_CLONES std::uint32_t largestBits(const float* in, std::uint64_t n) {
  std::int32_t largest = 0;
  for (std::uint64_t i = 0; i < n; ++i) {
    const auto magnitude =
        static_cast<std::int32_t>(std::bit_cast<std::uint32_t>(in[i]) & kMagnitude);
    const std::int32_t finite = magnitude < static_cast<std::int32_t>(kInfinity) ? magnitude : 0;
    largest = std::max(largest, finite);
  }
  return static_cast<std::uint32_t>(largest);
}

// The power of two for a block whose largest magnitude has these bits. Rounded to a half's digits
// first: a magnitude that rounds up to the next power of two must find the same scale again.
float fp16Scale(std::uint32_t largest) {
  const std::uint32_t exponent = (largest + 0x1000u) >> 23;
  return std::bit_cast<float>((std::max<std::uint32_t>(exponent, 15) - 14) << 23);
}

PAPILIO_CLONES void toBf16(const float* __restrict in, std::uint64_t n, BFloat16* __restrict out) {
  for (std::uint64_t i = 0; i < n; ++i) fromFloat(in[i], out[i]);
}
PAPILIO_CLONES void fromBf16(const BFloat16* __restrict in, std::uint64_t n,
                             float* __restrict out) {
  for (std::uint64_t i = 0; i < n; ++i) out[i] = toFloat(in[i]);
}
PAPILIO_CLONES void toFp16(const float* __restrict in, std::uint64_t n, float inverse,
                           Float16* __restrict out) {
  for (std::uint64_t i = 0; i < n; ++i) fromFloat(in[i] * inverse, out[i]);
}
PAPILIO_CLONES void fromFp16(const Float16* __restrict in, std::uint64_t n, float scale,
                             float* __restrict out) {
  for (std::uint64_t i = 0; i < n; ++i) out[i] = toFloat(in[i]) * scale;
}
PAPILIO_CLONES void toInt8(const float* __restrict in, std::uint64_t n, float inverse,
                           std::int8_t* __restrict out) {
  for (std::uint64_t i = 0; i < n; ++i) {
    const auto code =
        static_cast<std::int32_t>(std::bit_cast<std::uint32_t>(in[i] * inverse + kRound));
    const bool finite = (std::bit_cast<std::uint32_t>(in[i]) & kMagnitude) < kInfinity;
    out[i] = static_cast<std::int8_t>(finite ? code : kNanCode);
  }
}
PAPILIO_CLONES void fromInt8(const std::int8_t* __restrict in, std::uint64_t n, float scale,
                             float* __restrict out) {
  for (std::uint64_t i = 0; i < n; ++i) {
    const std::int32_t code = +in[i];  // a number, not a character
    const auto value = std::bit_cast<std::uint32_t>(static_cast<float>(code) * scale);
    out[i] = std::bit_cast<float>(code == kNanCode ? kNan : value);
  }
}

using Codes = std::array<std::uint8_t, kCodecBlock>;
constexpr std::uint32_t kNanNibble = 8;

PAPILIO_CLONES void toInt4(const float* in, std::uint64_t n, float inverse, std::byte* out) {
  alignas(64) Codes codes;
  codes[std::min(n, kCodecBlock - 1)] = 0;  // completes the last byte of an odd number
  for (std::uint64_t i = 0; i < n; ++i) {
    const auto code = std::bit_cast<std::uint32_t>(in[i] * inverse + kRound) & 15U;
    const bool finite = (std::bit_cast<std::uint32_t>(in[i]) & kMagnitude) < kInfinity;
    codes[i] = static_cast<std::uint8_t>(finite ? code : kNanNibble);
  }
  for (std::uint64_t i = 0; i < (n + 1) / 2; ++i) {
    std::uint16_t two = 0;
    std::memcpy(&two, &codes[2 * i], sizeof two);
    out[i] = static_cast<std::byte>(two | two >> 4);
  }
}

// Whole words go through vectors of eight, because no compiler finds these shifts by itself.
PAPILIO_FLAT_CLONES void fromInt4(const std::byte* in, std::uint64_t n, float scale, float* out) {
  using Words = std::uint32_t __attribute__((vector_size(32)));
  using Integers = std::int32_t __attribute__((vector_size(32)));
  using Reals = float __attribute__((vector_size(32)));
  const auto decodeWord = [scale](std::uint32_t word, float* to, std::uint64_t count) {
    const Words shifted = (Words{} + word) << Words{28, 24, 20, 16, 12, 8, 4, 0};
    const Integers codes = (Integers)shifted >> 28;
    const Reals values = __builtin_convertvector(codes, Reals) * scale;
    const Reals checked = codes == -8 ? (Reals)(Words{} + kNan) : values;
    std::memcpy(to, &checked, count * sizeof(float));
  };
  std::uint32_t word = 0;
#pragma GCC unroll 4
  for (std::uint64_t i = 0; i < n / 8; ++i) {
    std::memcpy(&word, in + 4 * i, sizeof word);
    decodeWord(word, out + 8 * i, 8);
  }
  if (const std::uint64_t rest = n % 8; rest != 0) {
    std::memcpy(&word, in + n / 8 * 4, (rest + 1) / 2);
    decodeWord(word, out + n - rest, rest);
  }
}

template <class Block>
void eachBlock(std::uint64_t n, Block block) {
  for (std::uint64_t at = 0; at < n; at += kCodecBlock) {
    block(at, std::min(kCodecBlock, n - at), at / kCodecBlock * sizeof(float));
  }
}

}  // namespace

float integerScale(Codec codec, float largest) {
  const float steps = codec == Codec::int4 ? 7.0F : 127.0F;
  const auto bits = std::bit_cast<std::uint32_t>(largest / steps) & ~0x7fu;
  return std::max(std::bit_cast<float>(bits), 0x1p-126F);
}

float largestFinite(const float* in, std::uint64_t n) {
  return std::bit_cast<float>(largestBits(in, n));
}

PAPILIO_CLONES bool anyNonFinite(const float* in, std::uint64_t n) {
  std::uint32_t found = 0;
  for (std::uint64_t i = 0; i < n; ++i) {
    found |= (std::bit_cast<std::uint32_t>(in[i]) & kInfinity) == kInfinity;
  }
  return found != 0;
}

void encode(const float* in, std::uint64_t n, const CodedAt<std::byte>& out) {
  if (out.codec == Codec::bf16) return toBf16(in, n, reinterpret_cast<BFloat16*>(out.values));
  eachBlock(n, [&](std::uint64_t at, std::uint64_t size, std::uint64_t offset) {
    if (out.codec == Codec::int2) {
      return toInt2(in + at, size, out.scales + offset, out.values + at / 4);
    }
    const std::uint32_t largest = largestBits(in + at, size);
    float scale;
    if (out.codec == Codec::fp16) {
      scale = fp16Scale(largest);
      toFp16(in + at, size, 1.0F / scale, reinterpret_cast<Float16*>(out.values) + at);
    } else if (out.codec == Codec::int4) {
      scale = integerScale(out.codec, std::bit_cast<float>(largest));
      toInt4(in + at, size, 1.0F / scale, out.values + at / 2);
    } else {
      scale = integerScale(out.codec, std::bit_cast<float>(largest));
      toInt8(in + at, size, 1.0F / scale, reinterpret_cast<std::int8_t*>(out.values) + at);
    }
    std::memcpy(out.scales + offset, &scale, sizeof scale);
  });
}

void decode(const CodedAt<const std::byte>& in, std::uint64_t n, float* out) {
  if (in.codec == Codec::bf16) {
    return fromBf16(reinterpret_cast<const BFloat16*>(in.values), n, out);
  }
  eachBlock(n, [&](std::uint64_t at, std::uint64_t size, std::uint64_t offset) {
    if (in.codec == Codec::int2) {
      return fromInt2(in.scales + offset, in.values + at / 4, size, out + at);
    }
    float scale;
    std::memcpy(&scale, in.scales + offset, sizeof scale);
    if (in.codec == Codec::fp16) {
      fromFp16(reinterpret_cast<const Float16*>(in.values) + at, size, scale, out + at);
    } else if (in.codec == Codec::int4) {
      fromInt4(in.values + at / 2, size, scale, out + at);
    } else {
      fromInt8(reinterpret_cast<const std::int8_t*>(in.values) + at, size, scale, out + at);
    }
  });
}

}  // namespace papilio::engine::tile
