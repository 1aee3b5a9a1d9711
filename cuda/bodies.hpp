// The work of one thread of each kernel in kernels.cu. NVRTC and the host compiler both take it.
//
// All kernels work on packs of 16 bytes in aligned buffers. A thread handles the packs `thread`,
// `thread + threads` and so on, and adds what it has found to one slot of the counters.
#pragma once

#include <cstdint>

#include "cuda/element.hpp"

namespace papilio::cuda {

inline constexpr unsigned kMaxSources = 256;
inline constexpr unsigned kBlockThreads = 256;

// Each thread of a block has its own slot, so that atomic additions rarely collide.
struct Counters {
  // The checksums of the contributions made, minus those of the contributions averaged.
  unsigned long long balance[kBlockThreads];
  unsigned long long result[kBlockThreads];
  unsigned long long nonfinite[kBlockThreads];
  double drift[kBlockThreads];
  double magnitude[kBlockThreads];
};

struct Packs {
  std::uint64_t first;  // the position within the whole tensor; pointers already lead there
  std::uint64_t count;
};

struct AverageArguments {
  const void* sources[kMaxSources];
  float weights[kMaxSources];
  unsigned count;
  Scale scale;
  Packs packs;
  std::uint64_t seed;
  void* out;
  Counters* counters;
};

struct ChecksumArguments {
  const void* data;
  Packs packs;
  std::uint64_t seed;
  unsigned source;  // the index that the data has in an average, or kResult
  Counters* counters;
};
inline constexpr unsigned kResult = kMaxSources;

struct NarrowArguments {
  const void* sums;  // float32
  Scale scale;
  std::uint64_t packs;  // of the output
  void* out;
};

struct ProjectArguments {
  const void* data;
  Packs packs;
  bool is_sum;  // the data is the output of the sum that is being checked
  Counters* counters;
};

// A bijection with good avalanche (the finalizer of MurmurHash3, which is in the public domain).
PAPILIO_HOST_DEVICE std::uint64_t scramble(std::uint64_t value) {
  value = (value ^ (value >> 33)) * 0xff51afd7ed558ccdULL;
  value = (value ^ (value >> 33)) * 0xc4ceb9fe1a85ec53ULL;
  return value ^ (value >> 33);
}

// The checksum of a range is the sum of these, so it does not depend on how the range is divided.
// A pack that is stale, misplaced or from another source has another hash.
template <class Values>
PAPILIO_HOST_DEVICE std::uint64_t hashPack(const Values& pack, std::uint64_t seed, unsigned source,
                                           std::uint64_t position) {
  const auto words = bitsAs<Pack<std::uint64_t, 2>>(pack);
  const std::uint64_t key =
      seed + position * 0x9e3779b97f4a7c15ULL + source * 0xd1b54a32d192ed03ULL;
  return scramble(scramble(words.v[0] + key) ^ words.v[1]);
}

// Gives the bits of engine::reduceWeighted(), so no compiler may fuse a multiplication with an
// addition. It returns the checksum of exactly the values that it has added, because a second read
// could see a later write of the network card.
template <class T>
PAPILIO_HOST_DEVICE std::uint64_t averagePacks(const AverageArguments& arguments,
                                               std::uint64_t thread, std::uint64_t threads) {
  using Sum = typename Element<T>::Sum;
  constexpr unsigned kWidth = kPackBytes / sizeof(T);
  using Values = Pack<T, kWidth>;
  std::uint64_t checksum = 0;
  for (std::uint64_t index = thread; index < arguments.packs.count; index += threads) {
    Sum sums[kWidth] = {};
    PAPILIO_UNROLL
    for (unsigned source = 0; source < arguments.count; ++source) {
      const Values values = static_cast<const Values*>(arguments.sources[source])[index];
      const auto weight = static_cast<Sum>(arguments.weights[source]);
      checksum += hashPack(values, arguments.seed, source, arguments.packs.first + index);
      for (unsigned lane = 0; lane < kWidth; ++lane) {
        const Sum term = Element<T>::load(values.v[lane]) * weight;
        sums[lane] = source == 0 ? term : sums[lane] + term;  // keeps the sign of a zero
      }
    }
    Values result;
    for (unsigned lane = 0; lane < kWidth; ++lane) {
      result.v[lane] = Element<T>::store(scaled(sums[lane], arguments.scale));
    }
    static_cast<Values*>(arguments.out)[index] = result;
  }
  return checksum;
}

struct Inspection {
  std::uint64_t checksum;
  bool nonfinite;
};

template <class T>
PAPILIO_HOST_DEVICE Inspection inspectPacks(const ChecksumArguments& arguments,
                                            std::uint64_t thread, std::uint64_t threads) {
  using Bits = typename Element<T>::Bits;
  constexpr Bits kExponent = Element<T>::kExponent;
  constexpr unsigned kWidth = kPackBytes / sizeof(T);
  Inspection found = {0, false};
  PAPILIO_UNROLL
  for (std::uint64_t index = thread; index < arguments.packs.count; index += threads) {
    const auto values = static_cast<const Pack<Bits, kWidth>*>(arguments.data)[index];
    found.checksum +=
        hashPack(values, arguments.seed, arguments.source, arguments.packs.first + index);
    for (unsigned lane = 0; lane < kWidth; ++lane) {
      found.nonfinite |= (values.v[lane] & kExponent) == kExponent;
    }
  }
  return found;
}

template <class T>
PAPILIO_HOST_DEVICE void narrowPacks(const NarrowArguments& arguments, std::uint64_t thread,
                                     std::uint64_t threads) {
  constexpr unsigned kWidth = kPackBytes / sizeof(T);
  constexpr unsigned kFloats = kPackBytes / sizeof(float);
  const auto* sums = static_cast<const Pack<float, kFloats>*>(arguments.sums);
  for (std::uint64_t index = thread; index < arguments.packs; index += threads) {
    Pack<T, kWidth> result;
    for (unsigned part = 0; part < kWidth / kFloats; ++part) {
      const auto values = sums[index * (kWidth / kFloats) + part];
      for (unsigned lane = 0; lane < kFloats; ++lane) {
        result.v[part * kFloats + lane] =
            Element<T>::store(scaled(values.v[lane], arguments.scale));
      }
    }
    static_cast<Pack<T, kWidth>*>(arguments.out)[index] = result;
  }
}

struct Projection {
  double sum;
  double magnitude;
};

// Adds the elements with signs that depend on their positions. That is linear, so the projection of
// a sum equals the sum of its terms' projections, up to rounding.
template <class T>
PAPILIO_HOST_DEVICE Projection projectPacks(const ProjectArguments& arguments, std::uint64_t thread,
                                            std::uint64_t threads) {
  constexpr unsigned kWidth = kPackBytes / sizeof(T);
  Projection found = {0, 0};
  PAPILIO_UNROLL
  for (std::uint64_t index = thread; index < arguments.packs.count; index += threads) {
    const auto values = static_cast<const Pack<T, kWidth>*>(arguments.data)[index];
    const std::uint64_t signs = scramble(arguments.packs.first + index);
    for (unsigned lane = 0; lane < kWidth; ++lane) {
      const auto bits = bitsAs<std::uint64_t>(static_cast<double>(values.v[lane]));
      found.sum += bitsAs<double>(bits ^ (signs >> lane << 63));
      found.magnitude += bitsAs<double>(bits << 1 >> 1);
    }
  }
  return found;
}

}  // namespace papilio::cuda
