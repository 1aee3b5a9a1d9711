#include "engine/kernels/pieces.hpp"

#include <algorithm>
#include <array>
#include <bit>
#include <cmath>
#include <cstring>
#include <limits>
#include <type_traits>

#include "engine/kernels/clones.hpp"
#include "engine/kernels/coded_tiles.hpp"
#include "engine/kernels/lane_sum.hpp"
#include "engine/kernels/picks.hpp"
#include "engine/kernels/tiles.hpp"

namespace papilio::engine {
namespace {

using Tile = std::array<float, tile::kSize>;
static_assert(tile::kSize % tile::kPickBlock == 0);

constexpr float kStaleResidual = 8;  // times the largest magnitude of a piece

// The form of one piece, which is raw if that has less than a block.
class PieceForm {
 public:
  PieceForm(const PieceFormat& format, std::uint64_t numel)
      : codec_(
            codecFor(format.picks ? Codec::int4 : format.codec, elementSize(format.dtype), numel)),
        picks_(format.picks && codec_ != Codec::raw),
        numel_(numel),
        bytes_(picks_ ? tile::pickBytes(numel)
                      : payloadBytes(codec_, elementSize(format.dtype), numel)) {}

  bool isRaw() const { return codec_ == Codec::raw; }
  bool isInt4() const { return codec_ == Codec::int4 && !picks_; }
  std::uint64_t numel() const { return numel_; }
  std::uint64_t bytes() const { return bytes_; }

  // The tile from element `at` on.
  void decode(const std::byte* piece, std::uint64_t at, float* out) const {
    const std::uint64_t n = tileAt(at);
    if (!picks_) return tile::decode({codec_, piece, numel_, at}, n, out);
    for (std::uint64_t i = 0; i < n; i += tile::kPickBlock) {
      tile::fromPicks(piece + tile::pickBytes(at + i), std::min(tile::kPickBlock, n - i), out + i);
    }
  }

  template <class Draw>
  void encode(const float* in, std::uint64_t at, Draw& draw, std::byte* piece) const {
    const std::uint64_t n = tileAt(at);
    if (!picks_) return tile::encode(in, n, {codec_, piece, numel_, at});
    for (std::uint64_t i = 0; i < n; i += tile::kPickBlock) {
      tile::toPicks(in + i, std::min(tile::kPickBlock, n - i), draw(),
                    piece + tile::pickBytes(at + i));
    }
  }

  // The scales of a codec are followed by padding, which must not leak this process's memory.
  void clearScales(std::byte* piece) const {
    if (!picks_ && codec_ != Codec::bf16) std::memset(piece, 0, scaleBytes(numel_));
  }

  std::uint64_t tileAt(std::uint64_t at) const { return std::min(tile::kSize, numel_ - at); }

 private:
  Codec codec_;
  bool picks_;
  std::uint64_t numel_;
  std::uint64_t bytes_;
};

// use(form, first element, first byte) for each piece.
template <class Use>
void eachPiece(const PieceFormat& format, std::uint64_t numel, Use use) {
  const std::uint64_t length = kPieceBytes / elementSize(format.dtype);
  std::uint64_t offset = 0;
  for (std::uint64_t first = 0; first < numel; first += length) {
    const PieceForm form(format, std::min(length, numel - first));
    use(form, first, offset);
    offset += form.bytes();
  }
}

template <class T, class Use>
void eachTileOf(const Pieces& pieces, Use use) {
  alignas(64) Tile decoded;
  const auto visit = [&](const PieceForm& form, std::uint64_t first, std::uint64_t offset) {
    const std::byte* piece = pieces.data + offset;
    for (std::uint64_t at = 0; at < form.numel(); at += tile::kSize) {
      const T* values = reinterpret_cast<const T*>(piece) + (form.isRaw() ? at : 0);
      if constexpr (std::is_same_v<T, float>) {
        if (!form.isRaw()) {
          form.decode(piece, at, decoded.data());
          values = decoded.data();
        }
      }
      use(values, first + at, form.tileAt(at));
    }
  };
  eachPiece(pieces.format, pieces.numel, visit);
}

// use(decoded values, first element, length) for each tile.
template <class Use>
void eachDecodedTile(const Pieces& pieces, Use use) {
  if (pieces.format.dtype == DType::float64) return eachTileOf<double>(pieces, use);
  eachTileOf<float>(pieces, use);
}

// SplitMix64.
class Draws {
 public:
  explicit Draws(std::uint64_t seed) : state_(seed) {}
  std::uint32_t operator()() {
    std::uint64_t mixed = state_ += 0x9e3779b97f4a7c15U;
    mixed = (mixed ^ mixed >> 30) * 0xbf58476d1ce4e5b9U;
    mixed = (mixed ^ mixed >> 27) * 0x94d049bb133111ebU;
    return static_cast<std::uint32_t>(mixed >> 32);
  }

 private:
  std::uint64_t state_;
};

// A value below half a step of int4 becomes a whole step with a matching chance, or else zero.
PAPILIO_CLONES void ditherBlock(const float* __restrict in, std::uint32_t n, std::uint32_t draw,
                                float* __restrict out) {
  const float step = tile::integerScale(Codec::int4, tile::largestFinite(in, n));
  for (std::uint32_t i = 0; i < n; ++i) {
    const float size = std::abs(in[i]);
    const float rounded = tile::chanceAt(draw, i) * step < size ? step : 0.0F;
    out[i] = size < step / 2 ? std::copysign(rounded, in[i]) : in[i];
  }
}

PAPILIO_CLONES void addResidual(const float* __restrict in, const BFloat16* __restrict residual,
                                std::uint64_t n, float limit, float* __restrict out) {
  for (std::uint64_t i = 0; i < n; ++i) {
    const float owed = toFloat(residual[i]);
    const bool counts = (in[i] != 0) & (std::abs(owed) <= limit);
    out[i] = in[i] + (counts ? owed : 0.0F);
  }
}

PAPILIO_CLONES void keepResidual(const float* __restrict in, const float* __restrict wanted,
                                 const float* __restrict sent, std::uint64_t n,
                                 BFloat16* __restrict residual) {
  for (std::uint64_t i = 0; i < n; ++i) {
    fromFloat(in[i] == 0 ? toFloat(residual[i]) : wanted[i] - sent[i], residual[i]);
  }
}

void encodePiece(const PieceForm& form, const float* in, bool dithers, BFloat16* residual,
                 Draws& draws, std::byte* out) {
  alignas(64) Tile wanted;
  alignas(64) Tile sent;
  const float limit = residual ? kStaleResidual * tile::largestFinite(in, form.numel()) : 0;
  form.clearScales(out);
  for (std::uint64_t at = 0; at < form.numel(); at += tile::kSize) {
    const std::uint64_t n = form.tileAt(at);
    if (residual) {
      addResidual(in + at, residual + at, n, limit, wanted.data());
      form.encode(wanted.data(), at, draws, out);
      form.decode(out, at, sent.data());
      keepResidual(in + at, wanted.data(), sent.data(), n, residual + at);
    } else if (dithers) {
      for (std::uint64_t i = 0; i < n; i += kCodecBlock) {
        ditherBlock(in + at + i, std::min(kCodecBlock, n - i), draws(), &wanted[i]);
      }
      form.encode(wanted.data(), at, draws, out);
    } else {
      form.encode(in + at, at, draws, out);
    }
  }
}

}  // namespace

std::uint64_t PieceFormat::bytes(std::uint64_t numel) const {
  const std::uint64_t length = kPieceBytes / elementSize(dtype);
  return numel / length * PieceForm(*this, length).bytes() +
         PieceForm(*this, numel % length).bytes();
}

void encodePieces(const PieceFormat& format, const std::byte* in, std::uint64_t numel,
                  const Rounding& rounding, std::byte* out) {
  Draws draws(rounding.seed.value_or(0));
  eachPiece(format, numel, [&](const PieceForm& form, std::uint64_t first, std::uint64_t offset) {
    const std::byte* values = in + first * elementSize(format.dtype);
    if (form.isRaw()) {
      std::memcpy(out + offset, values, form.bytes());
    } else {
      encodePiece(form, reinterpret_cast<const float*>(values), rounding.seed && form.isInt4(),
                  rounding.residual ? rounding.residual + first : nullptr, draws, out + offset);
    }
  });
}

void decodePieces(const Pieces& pieces, std::byte* out) {
  const auto decode = [&](const PieceForm& form, std::uint64_t first, std::uint64_t offset) {
    std::byte* values = out + first * elementSize(pieces.format.dtype);
    if (form.isRaw()) {
      std::memcpy(values, pieces.data + offset, form.bytes());
      return;
    }
    for (std::uint64_t at = 0; at < form.numel(); at += tile::kSize) {
      form.decode(pieces.data + offset, at, reinterpret_cast<float*>(values) + at);
    }
  };
  eachPiece(pieces.format, pieces.numel, decode);
}

PAPILIO_FLAT_CLONES double sumOfSquares(const Pieces& pieces) {
  double sum = 0;
  eachDecodedTile(pieces, [&]<class T>(const T* decoded, std::uint64_t, std::uint64_t n) {
    sum += laneSum<T>(n, [decoded](std::uint64_t i) { return decoded[i] * decoded[i]; });
  });
  return sum;
}

PAPILIO_FLAT_CLONES double innerProduct(const Pieces& pieces, const std::byte* values) {
  double sum = 0;
  eachDecodedTile(pieces, [&]<class T>(const T* decoded, std::uint64_t first, std::uint64_t n) {
    const T* others = reinterpret_cast<const T*>(values) + first;
    sum += laneSum<T>(n, [decoded, others](std::uint64_t i) { return decoded[i] * others[i]; });
  });
  return sum;
}

PAPILIO_FLAT_CLONES double largestMagnitude(const Pieces& pieces) {
  double largest = 0;
  eachDecodedTile(pieces, [&]<class T>(const T* decoded, std::uint64_t, std::uint64_t n) {
    // Magnitudes have the order of their bits, and the maximum of integers is vectorized.
    using Bits = std::conditional_t<std::is_same_v<T, float>, std::int32_t, std::int64_t>;
    Bits most = 0;
    for (std::uint64_t i = 0; i < n; ++i) {
      most =
          std::max<Bits>(most, std::bit_cast<Bits>(decoded[i]) & std::numeric_limits<Bits>::max());
    }
    largest = std::max<double>(largest, std::bit_cast<T>(most));
  });
  return largest;
}

PAPILIO_FLAT_CLONES void addPieces(const Pieces& pieces, double factor, const TensorLimits& limits,
                                   std::byte* values) {
  const auto start = static_cast<std::int64_t>(limits.start);
  std::size_t tensor = std::ranges::upper_bound(limits.ends, start) - limits.ends.begin();
  eachDecodedTile(pieces, [&]<class T>(const T* decoded, std::uint64_t first, std::uint64_t n) {
    T* sums = reinterpret_cast<T*>(values) + first;
    const auto by = static_cast<T>(factor);
    for (std::uint64_t at = 0; at < n;) {
      std::uint64_t end = n;
      T limit = std::numeric_limits<T>::infinity();
      if (tensor < limits.ends.size()) {
        const std::uint64_t border = limits.ends[tensor] - limits.start - first;
        limit =
            static_cast<T>(std::min<double>(limits.largest[tensor], std::numeric_limits<T>::max()));
        end = std::clamp(border, at, n);
        tensor += border <= n;
      }
#pragma GCC ivdep
      for (std::uint64_t i = at; i < end; ++i) {
        sums[i] += by * std::min(std::max(decoded[i], -limit), limit);
      }
      at = end;
    }
  });
}

}  // namespace papilio::engine
