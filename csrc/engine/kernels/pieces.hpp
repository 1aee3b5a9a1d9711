// Arithmetic on arrays in the form in which DiLoCo's updates and results travel and are stored.
//
// An array is cut into pieces of 256 KiB of elements. Each piece is encoded like a chunk
// (codec.hpp) or as blocks of picks (picks.hpp), and the pieces follow each other without gaps.
// All functions decode one tile at a time, so no decoded copy reaches the memory. They are pure,
// and give the same bits on every processor. Bytes from the network may have any value.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>

#include "core/codec.hpp"
#include "core/dtype.hpp"
#include "engine/kernels/half.hpp"

namespace papilio::engine {

inline constexpr std::uint64_t kPieceBytes = 256 << 10;

struct PieceFormat {
  DType dtype = DType::float32;  // or float64, which is always raw
  Codec codec = Codec::raw;
  bool picks = false;  // in the place of the codec, wherever that would apply

  std::uint64_t bytes(std::uint64_t numel) const;
};

// Consecutive pieces, which are aligned like their elements. With the codec `raw`, it is any array.
struct Pieces {
  PieceFormat format;
  const std::byte* data = nullptr;
  std::uint64_t numel = 0;
};

// By default, each value is rounded to the nearest one.
struct Rounding {
  // int4 then rounds values below half a step at random, so that no weight stands still.
  std::optional<std::uint64_t> seed;
  // Error feedback, with one value for each element. A zero travels as zero, and its residual
  // waits. A residual beyond eight times the largest magnitude of its piece is dropped.
  BFloat16* residual = nullptr;
};

void encodePieces(const PieceFormat& format, const std::byte* in, std::uint64_t numel,
                  const Rounding& rounding, std::byte* out);
void decodePieces(const Pieces& pieces, std::byte* out);

// The sums are not finite if a value is not, or if the squares of a tile overflow.
double sumOfSquares(const Pieces& pieces);
double innerProduct(const Pieces& pieces, const std::byte* values);
double largestMagnitude(const Pieces& pieces);

// The largest magnitude of each tensor of the whole array. Without tensors, nothing is clipped.
struct TensorLimits {
  std::uint64_t start = 0;             // of the pieces in that array
  std::span<const std::int64_t> ends;  // ascending, and the last one covers the pieces
  std::span<const double> largest;
};

// values += factor * clip(pieces)
void addPieces(const Pieces& pieces, double factor, const TensorLimits& limits, std::byte* values);

}  // namespace papilio::engine
