#include "engine/kernels/outer_step.hpp"

#include <algorithm>
#include <array>
#include <numeric>
#include <type_traits>

#include "core/checksum.hpp"
#include "engine/kernels/clones.hpp"
#include "engine/kernels/half.hpp"

namespace papilio::engine {
namespace {

template <class Wide, class Narrow>
Wide widen(Narrow value) {
  if constexpr (std::is_floating_point_v<Narrow>) {
    return static_cast<Wide>(value);
  } else {
    return static_cast<Wide>(toFloat(value));
  }
}

template <class Wide, class Narrow>
void store(Wide value, Narrow& out) {
  if constexpr (std::is_floating_point_v<Narrow>) {
    out = static_cast<Narrow>(value);
  } else {
    fromFloat(static_cast<float>(value), out);
  }
}

// The lanes fix the order of the additions, whatever the width of the vector unit is.
class Squares {
 public:
  static constexpr std::uint64_t kTile = 1024;  // elements that are read again from the L1 cache

  template <class Wide>
  void add(const Wide* values, std::uint64_t n) {
    auto lanes = lanes_;
    const std::uint64_t whole = n - n % kLanes;
    for (std::uint64_t at = 0; at < whole; at += kLanes) {
#pragma GCC unroll 1  // so that this loop is the one that is vectorized
      for (std::uint64_t i = 0; i < kLanes; ++i) lanes[i] += square(values[at + i]);
    }
    for (std::uint64_t i = whole; i < n; ++i) lanes[i - whole] += square(values[i]);
    lanes_ = lanes;
  }
  double sum() const { return std::accumulate(lanes_.begin(), lanes_.end(), 0.0); }

 private:
  static constexpr std::uint64_t kLanes = 32;
  static double square(double value) { return value * value; }
  std::array<double, kLanes> lanes_{};
};

template <class Wide, class Narrow>
struct Typed {
  explicit Typed(const OuterArrays& arrays)
      : n(arrays.numel),
        buffer(reinterpret_cast<Wide*>(arrays.buffer)),
        weights(reinterpret_cast<Wide*>(arrays.weights)),
        momentum(reinterpret_cast<Wide*>(arrays.momentum)),
        base(reinterpret_cast<Narrow*>(arrays.base)) {}

  template <class Change>
  double changeBuffer(Change change) const {
    Squares squares;
    for (std::uint64_t at = 0; at < n; at += Squares::kTile) {
      const std::uint64_t end = std::min(n, at + Squares::kTile);
#pragma GCC ivdep
      for (std::uint64_t i = at; i < end; ++i) buffer[i] = change(i);
      squares.add(buffer + at, end - at);
    }
    return squares.sum();
  }

  double takeProgress() const {
    return changeBuffer([this](std::uint64_t i) {
      const Wide progress = buffer[i] - widen<Wide>(base[i]);
      store(buffer[i], base[i]);
      return progress;
    });
  }

  double scale(double factor) const {
    const auto by = static_cast<Wide>(factor);
    if (factor == 0) {
      std::fill_n(buffer, n, Wide{0});
      return 0;
    }
    return changeBuffer([this, by](std::uint64_t i) { return buffer[i] * by; });
  }

  template <class Start>
  void moveTo(Start start) const {
#pragma GCC ivdep
    for (std::uint64_t i = 0; i < n; ++i) {
      const Wide point = start(i);
      buffer[i] = point - widen<Wide>(base[i]);
      store(point, base[i]);
    }
  }

  void correct(bool looks_ahead) const {
    if (looks_ahead) return moveTo([this](std::uint64_t i) { return weights[i] + momentum[i]; });
    moveTo([this](std::uint64_t i) { return weights[i]; });
  }

  void apply(const OuterStep& step) const {
    const auto rate = static_cast<Wide>(step.rate);
    const auto keep = static_cast<Wide>(step.momentum);
    if (momentum == nullptr) {
      moveTo([this, rate](std::uint64_t i) { return weights[i] += rate * buffer[i]; });
    } else if (step.looks_ahead) {
      moveTo([this, rate, keep](std::uint64_t i) {
        const Wide used = rate * momentum[i];
        const Wide update = used + buffer[i];
        const Wide ahead = (momentum[i] - used) + keep * update;
        momentum[i] = ahead;
        return (weights[i] += update) + ahead;
      });
    } else {
      moveTo([this, rate, keep](std::uint64_t i) {
        const Wide velocity = momentum[i] * keep + buffer[i];
        momentum[i] = velocity;
        return weights[i] += rate * (buffer[i] + keep * velocity);
      });
    }
  }

  std::uint64_t n;
  Wide* buffer;
  Wide* weights;
  Wide* momentum;
  Narrow* base;
};

template <class Wide, class Action>
auto withNarrowType(const OuterArrays& arrays, Action action) {
  if (arrays.narrow == DType::bfloat16) return action(Typed<Wide, BFloat16>(arrays));
  if (arrays.narrow == DType::float16) return action(Typed<Wide, Float16>(arrays));
  if (arrays.narrow == DType::float32) return action(Typed<Wide, float>(arrays));
  return action(Typed<Wide, Wide>(arrays));
}

template <class Action>
auto withTypes(const OuterArrays& arrays, Action action) {
  if (arrays.wide == DType::float64) return withNarrowType<double>(arrays, action);
  return withNarrowType<float>(arrays, action);
}

// Returns the sum of use(arrays of a tile, its number).
template <class Use>
std::uint32_t sumOverTiles(const OuterArrays& arrays, std::uint64_t start, Use use) {
  const std::size_t wide = elementSize(arrays.wide);
  const auto at = [](std::byte* array, std::uint64_t offset) {
    return array == nullptr ? nullptr : array + offset;
  };
  std::uint32_t sum = 0;
  for (std::uint64_t done = 0; done < arrays.numel;) {
    const std::uint64_t n =
        std::min(arrays.numel - done, kDigestTile - (start + done) % kDigestTile);
    const OuterArrays tile{arrays.wide,
                           arrays.narrow,
                           n,
                           at(arrays.buffer, done * wide),
                           at(arrays.base, done * elementSize(arrays.narrow)),
                           at(arrays.weights, done * wide),
                           at(arrays.momentum, done * wide)};
    sum += use(tile, static_cast<std::uint32_t>((start + done) / kDigestTile));
    done += n;
  }
  return sum;
}

std::uint32_t digestOfTile(const OuterArrays& tile, std::uint32_t number) {
  const std::size_t bytes = tile.numel * elementSize(tile.wide);
  std::uint32_t sum = checksum({tile.weights, bytes}, number);
  if (tile.momentum != nullptr) sum = checksum({tile.momentum, bytes}, sum);
  // A CRC is linear, so equal damage to two tiles could otherwise cancel in the sum.
  return (sum ^ sum >> 16) * 0x9e3779b1U;
}

PAPILIO_FLAT_CLONES void applyToTile(const OuterArrays& tile, const OuterStep& step) {
  withTypes(tile, [&step](const auto typed) { typed.apply(step); });
}

}  // namespace

// Templates cannot be cloned, so each clone inlines them.

PAPILIO_FLAT_CLONES double takeProgress(const OuterArrays& arrays) {
  return withTypes(arrays, [](const auto typed) { return typed.takeProgress(); });
}

PAPILIO_FLAT_CLONES double scaleBuffer(const OuterArrays& arrays, double factor) {
  return withTypes(arrays, [factor](const auto typed) { return typed.scale(factor); });
}

PAPILIO_FLAT_CLONES void leaveCorrection(const OuterArrays& arrays, bool looks_ahead) {
  withTypes(arrays, [looks_ahead](const auto typed) { typed.correct(looks_ahead); });
}

std::uint32_t outerDigest(const OuterArrays& arrays, std::uint64_t start) {
  return sumOverTiles(arrays, start, digestOfTile);
}

std::uint32_t applyMean(const OuterArrays& arrays, const OuterStep& step, std::uint64_t start) {
  return sumOverTiles(arrays, start, [&step](const OuterArrays& tile, std::uint32_t number) {
    applyToTile(tile, step);
    return digestOfTile(tile, number);
  });
}

}  // namespace papilio::engine
