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
inline constexpr unsigned kLoadsInFlight = 4;  // per thread

// The threads of a warp have different slots, so that atomic additions rarely collide.
inline constexpr unsigned kCounterSlots = 128;
struct Counters {
  // The checksums of the contributions made, minus those of the contributions averaged.
  unsigned long long balance[kCounterSlots];
  unsigned long long result[kCounterSlots];
  unsigned long long nonfinite[kCounterSlots];
  double drift[kCounterSlots];
  double magnitude[kCounterSlots];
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

struct ContributeArguments {
  const void* sums;  // float32, or float64 for float64
  Scale scale;
  Packs packs;         // of the output
  std::uint64_t used;  // so many of them are averaged, and the others are padding
  std::uint64_t seed;
  unsigned source;
  void* out;
  Counters* counters;
};

struct ProjectArguments {
  const void* data;
  Packs packs;
  Counters* counters;
};

// Calls `use` with the index and the value of each of this thread's items. The main loop issues its
// loads together. An unrolled loop would have a branch after each, and so only one in flight.
template <class Item, class Use>
PAPILIO_HOST_DEVICE void forEachItem(const void* data, std::uint64_t count, std::uint64_t thread,
                                     std::uint64_t threads, Use use) {
  constexpr unsigned kItems = kLoadsInFlight * kPackBytes / sizeof(Item);
  const auto* items = static_cast<const Item*>(data);
  std::uint64_t index = thread;
  for (; index + (kItems - 1) * threads < count; index += kItems * threads) {
    Item loaded[kItems];
    PAPILIO_UNROLL
    for (unsigned turn = 0; turn < kItems; ++turn) loaded[turn] = items[index + turn * threads];
    PAPILIO_UNROLL
    for (unsigned turn = 0; turn < kItems; ++turn) use(index + turn * threads, loaded[turn]);
  }
  for (; index < count; index += threads) {
    const Item item = items[index];
    use(index, item);
  }
}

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
  using Values = Pack<Bits, kWidth>;
  Inspection found = {0, false};
  const auto inspect = [&](std::uint64_t index, const Values& values) {
    found.checksum +=
        hashPack(values, arguments.seed, arguments.source, arguments.packs.first + index);
    for (unsigned lane = 0; lane < kWidth; ++lane) {
      found.nonfinite |= (values.v[lane] & kExponent) == kExponent;
    }
  };
  forEachItem<Values>(arguments.data, arguments.packs.count, thread, threads, inspect);
  return found;
}

// Adds elements with signs that depend on their positions. That is linear, so the projection of a
// sum equals the sum of its terms' projections, up to rounding.
struct Projection {
  double sum;
  double magnitude;

  template <class T, unsigned kWidth>
  PAPILIO_HOST_DEVICE void add(const Pack<T, kWidth>& values, std::uint64_t position) {
    const std::uint64_t signs = scramble(position);
    for (unsigned lane = 0; lane < kWidth; ++lane) {
      const auto bits = bitsAs<std::uint64_t>(static_cast<double>(values.v[lane]));
      sum += bitsAs<double>(bits ^ (signs >> lane << 63));
      magnitude += bitsAs<double>(bits << 1 >> 1);
    }
  }
};

template <class T>
PAPILIO_HOST_DEVICE Projection projectPacks(const ProjectArguments& arguments, std::uint64_t thread,
                                            std::uint64_t threads) {
  using Values = Pack<T, kPackBytes / sizeof(T)>;
  Projection found = {0, 0};
  const auto project = [&](std::uint64_t index, const Values& values) {
    found.add(values, arguments.packs.first + index);
  };
  forEachItem<Values>(arguments.data, arguments.packs.count, thread, threads, project);
  return found;
}

struct Contribution {
  Projection of_sums;
  std::uint64_t checksum;
};

// Projects the sums, scales and rounds them to the output, and hashes that, all in one pass.
template <class T>
PAPILIO_HOST_DEVICE Contribution contributePacks(const ContributeArguments& arguments,
                                                 std::uint64_t thread, std::uint64_t threads) {
  using Sum = typename Element<T>::Sum;
  constexpr unsigned kLanes = kPackBytes / sizeof(Sum);
  constexpr unsigned kParts = sizeof(T) == 2 ? 2 : 1;  // packs of sums for one of the output
  using Values = Pack<T, kParts * kLanes>;
  struct Sums {
    Pack<Sum, kLanes> parts[kParts];
  };
  Contribution found = {{0, 0}, 0};
  const auto contribute = [&](std::uint64_t index, const Sums& sums) {
    const std::uint64_t position = arguments.packs.first + index;
    Values values;
    for (unsigned part = 0; part < kParts; ++part) {
      found.of_sums.add(sums.parts[part], position * kParts + part);
      for (unsigned lane = 0; lane < kLanes; ++lane) {
        const Sum sum = sums.parts[part].v[lane];
        values.v[part * kLanes + lane] =
            Element<T>::store(kParts == 1 ? sum : scaled(sum, arguments.scale));
      }
    }
    static_cast<Values*>(arguments.out)[index] = values;
    const std::uint64_t hash = hashPack(values, arguments.seed, arguments.source, position);
    found.checksum += index < arguments.used ? hash : 0;
  };
  forEachItem<Sums>(arguments.sums, arguments.packs.count, thread, threads, contribute);
  return found;
}

}  // namespace papilio::cuda
