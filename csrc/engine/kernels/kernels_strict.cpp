// Reductions of strict collectives: every dtype and operation, all members, in rank order.
#include <algorithm>
#include <array>
#include <cmath>
#include <complex>
#include <cstring>
#include <type_traits>
#include <vector>

#include "engine/kernels/half.hpp"
#include "engine/kernels/kernels.hpp"

namespace papilio::engine {
namespace {

// Signed overflow wraps, like torch: add and multiply in the unsigned type.
template <class T>
T wrapAdd(T a, T b) {
  if constexpr (std::is_integral_v<T>) {
    using U = std::make_unsigned_t<T>;
    return static_cast<T>(static_cast<U>(static_cast<U>(a) + static_cast<U>(b)));
  } else {
    return a + b;
  }
}
template <class T>
T wrapMultiply(T a, T b) {
  if constexpr (std::is_integral_v<T>) {
    // Through 64 bits: a product of two 16-bit numbers would overflow int.
    return static_cast<T>(static_cast<std::uint64_t>(a) * static_cast<std::uint64_t>(b));
  } else {
    return a * b;
  }
}

// NaN wins, as in torch.minimum and torch.maximum.
template <class T>
T orNan(T a, T b, T chosen) {
  if constexpr (std::is_floating_point_v<T>) return std::isunordered(a, b) ? a + b : chosen;
  return chosen;
}

// What is not listed is a sum: `avg` and `premul_sum` are scaled afterwards.
template <ReduceOp op, class T>
T combine(T a, T b) {
  if constexpr (op == ReduceOp::product) {
    if constexpr (std::is_arithmetic_v<T>) return wrapMultiply(a, b);
    return a * b;
  }
  if constexpr (std::is_arithmetic_v<T>) {  // not complex
    if constexpr (op == ReduceOp::min) return orNan(a, b, b < a ? b : a);
    if constexpr (op == ReduceOp::max) return orNan(a, b, a < b ? b : a);
  }
  if constexpr (std::is_integral_v<T>) {
    if constexpr (op == ReduceOp::band) return static_cast<T>(a & b);
    if constexpr (op == ReduceOp::bor) return static_cast<T>(a | b);
    if constexpr (op == ReduceOp::bxor) return static_cast<T>(a ^ b);
  }
  return wrapAdd(a, b);
}

// `action` with the operation as a constant, so that its loops are free of choices.
template <class Action>
void withOperation(ReduceOp op, Action action) {
  switch (op) {
    case ReduceOp::product: return action.template operator()<ReduceOp::product>();
    case ReduceOp::min: return action.template operator()<ReduceOp::min>();
    case ReduceOp::max: return action.template operator()<ReduceOp::max>();
    case ReduceOp::band: return action.template operator()<ReduceOp::band>();
    case ReduceOp::bor: return action.template operator()<ReduceOp::bor>();
    case ReduceOp::bxor: return action.template operator()<ReduceOp::bxor>();
    default: return action.template operator()<ReduceOp::sum>();
  }
}

using Inputs = std::span<const std::byte* const>;
constexpr std::uint64_t kTile = 512;  // elements: what is computed stays in the first-level cache

// T: how it lies in memory; C: what it is computed in. `out` may be an input: each tile of it is
// written when all inputs have been read there.
template <class T, class C, class Load, class Store>
void fold(ReduceOp op, Inputs inputs, std::uint64_t numel, Load load, Store store, std::byte* out) {
  withOperation(op, [&]<ReduceOp each>() {
    std::array<C, kTile> tile;
    for (std::uint64_t start = 0; start < numel; start += kTile) {
      const std::uint64_t n = std::min(kTile, numel - start);
      const auto from = [&](std::size_t k) {
        return reinterpret_cast<const T*>(inputs[k]) + start;
      };
      const T* first = from(0);
      for (std::uint64_t i = 0; i < n; ++i) tile[i] = load(first[i]);
      for (std::size_t k = 1; k < inputs.size(); ++k) {
        const T* next = from(k);
        for (std::uint64_t i = 0; i < n; ++i) tile[i] = combine<each, C>(tile[i], load(next[i]));
      }
      T* to = reinterpret_cast<T*>(out) + start;
      for (std::uint64_t i = 0; i < n; ++i) store(tile[i], to[i]);
    }
  });
}

template <class T>
void foldPlain(ReduceOp op, Inputs inputs, std::uint64_t numel, std::byte* out) {
  const auto load = [](T value) { return value; };
  const auto store = [](T value, T& to) { to = value; };
  fold<T, T>(op, inputs, numel, load, store, out);
}

template <class T>
void foldHalf(ReduceOp op, Inputs inputs, std::uint64_t numel, std::byte* out) {
  const auto load = [](T value) { return toFloat(value); };
  const auto store = [](float value, T& to) { fromFloat(value, to); };
  fold<T, float>(op, inputs, numel, load, store, out);
}

// Any non-zero byte counts as true. Sum and maximum are an or, product and minimum an and.
void foldBool(ReduceOp op, Inputs inputs, std::uint64_t numel, std::byte* out) {
  const bool all = op == ReduceOp::product || op == ReduceOp::min || op == ReduceOp::band;
  const ReduceOp bitwise = op == ReduceOp::bxor ? op : all ? ReduceOp::band : ReduceOp::bor;
  const auto load = [](std::uint8_t value) { return static_cast<std::uint8_t>(value != 0); };
  const auto store = [](std::uint8_t value, std::uint8_t& to) { to = value; };
  fold<std::uint8_t, std::uint8_t>(bitwise, inputs, numel, load, store, out);
}

// The quotient of the sum as it has wrapped around, rounded towards zero, which is NCCL's mean.
template <class T>
void divide(std::byte* data, std::uint64_t numel, std::size_t by) {
  using Wide = std::conditional_t<std::is_signed_v<T>, std::int64_t, std::uint64_t>;
  auto* values = reinterpret_cast<T*>(data);
  for (std::uint64_t i = 0; i < numel; ++i) {
    values[i] = static_cast<T>(static_cast<Wide>(values[i]) / static_cast<Wide>(by));
  }
}

template <class T>
void foldInteger(ReduceOp op, Inputs inputs, std::uint64_t numel, std::byte* out) {
  foldPlain<T>(op, inputs, numel, out);
  if (op == ReduceOp::avg) divide<T>(out, numel, inputs.size());
}

template <class T>
void scaleComplex(std::byte* data, std::uint64_t numel, T times, T over) {
  auto* values = reinterpret_cast<std::complex<T>*>(data);
  for (std::uint64_t i = 0; i < numel; ++i) values[i] = values[i] * times / over;
}

void dispatch(DType dtype, ReduceOp op, Inputs inputs, std::uint64_t numel, std::byte* out) {
  switch (dtype) {
    case DType::float16: return foldHalf<Float16>(op, inputs, numel, out);
    case DType::bfloat16: return foldHalf<BFloat16>(op, inputs, numel, out);
    case DType::float32: return foldPlain<float>(op, inputs, numel, out);
    case DType::float64: return foldPlain<double>(op, inputs, numel, out);
    case DType::int8: return foldInteger<std::int8_t>(op, inputs, numel, out);
    case DType::uint8: return foldInteger<std::uint8_t>(op, inputs, numel, out);
    case DType::int16: return foldInteger<std::int16_t>(op, inputs, numel, out);
    case DType::int32: return foldInteger<std::int32_t>(op, inputs, numel, out);
    case DType::int64: return foldInteger<std::int64_t>(op, inputs, numel, out);
    case DType::uint16: return foldInteger<std::uint16_t>(op, inputs, numel, out);
    case DType::uint32: return foldInteger<std::uint32_t>(op, inputs, numel, out);
    case DType::uint64: return foldInteger<std::uint64_t>(op, inputs, numel, out);
    case DType::boolean: return foldBool(op, inputs, numel, out);
    case DType::complex64: return foldPlain<std::complex<float>>(op, inputs, numel, out);
    case DType::complex128: return foldPlain<std::complex<double>>(op, inputs, numel, out);
    default: return;  // supports() allows nothing of it
  }
}

Factor factorOf(ReduceOp op, std::size_t inputs, double premul) {
  return {op == ReduceOp::premul_sum ? premul : 1.0,
          op == ReduceOp::avg ? static_cast<double>(inputs) : 1.0};
}

}  // namespace

std::optional<Factor> strictFactor(DType dtype, ReduceOp op, std::size_t inputs, double premul) {
  const bool sums = op == ReduceOp::sum || op == ReduceOp::avg || op == ReduceOp::premul_sum;
  if (!sums || !isFloating(dtype)) return std::nullopt;
  return factorOf(op, inputs, premul);
}

void reduceStrict(DType dtype, ReduceOp op, Inputs inputs, std::uint64_t numel, double premul,
                  std::byte* out) {
  if (inputs.empty() || numel == 0) return;
  if (dtype == DType::complex32) {  // what is defined for it goes number by number
    return reduceStrict(DType::float16, op, inputs, 2 * numel, premul, out);
  }
  const Factor factor = factorOf(op, inputs.size(), premul);
  if (strictFactor(dtype, op, inputs.size(), premul)) {
    std::vector<ReduceInput> weighted;
    for (const auto* input : inputs) weighted.push_back({input, 1.0F});
    return reduceWeighted(dtype, weighted, numel, factor, out);
  }
  dispatch(dtype, op, inputs, numel, out);
  if (factor.one() || !isComplex(dtype)) return;
  const auto narrow = [](double value) { return static_cast<float>(value); };
  if (dtype == DType::complex64) {
    scaleComplex<float>(out, numel, narrow(factor.times), narrow(factor.over));
  }
  if (dtype == DType::complex128) scaleComplex<double>(out, numel, factor.times, factor.over);
}

}  // namespace papilio::engine
