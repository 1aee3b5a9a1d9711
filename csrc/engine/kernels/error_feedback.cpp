#include "engine/kernels/error_feedback.hpp"

#include <algorithm>
#include <array>
#include <cmath>
#include <limits>

#include "engine/kernels/clones.hpp"
#include "engine/kernels/codec.hpp"
#include "engine/kernels/coded_tiles.hpp"
#include "engine/kernels/tiles.hpp"

namespace papilio::engine {
namespace {

using Floats = std::array<float, tile::kSize>;
using In = tile::CodedAt<const std::byte>;
using Out = tile::CodedAt<std::byte>;

void load(DType dtype, const std::byte* data, std::uint64_t at, std::uint64_t n, float* out) {
  switch (dtype) {
    case DType::float32:
      return tile::add(out, reinterpret_cast<const float*>(data) + at, n, 1.0F, true);
    case DType::bfloat16:
      return tile::add(out, reinterpret_cast<const BFloat16*>(data) + at, n, 1.0F, true);
    case DType::float16:
      return tile::add(out, reinterpret_cast<const Float16*>(data) + at, n, 1.0F, true);
    default: return;
  }
}

Codec residualForm(const ErrorFeedback::Source& source) {
  return source.shape->codec == Codec::int2 ? Codec::fp16 : Codec::int8;
}

std::uint64_t residualBytes(const ErrorFeedback::Source& source) {
  return payloadBytes(residualForm(source), sizeof(float), source.numel);
}

float largestOf(const ErrorFeedback::Source& source) {
  alignas(64) Floats values;
  float largest = 0;
  for (std::uint64_t at = 0; at < source.numel; at += tile::kSize) {
    const std::uint64_t n = std::min(tile::kSize, source.numel - at);
    load(source.shape->dtype, source.data, at, n, values.data());
    largest = std::max(largest, tile::largestFinite(values.data(), n));
  }
  return largest;
}

// values += residual, by at most one step of each block.
void addOneStep(Codec codec, const float* residual, std::uint64_t n, float* values) {
  for (std::uint64_t first = 0; first < n; first += kCodecBlock) {
    const std::uint64_t end = std::min(first + kCodecBlock, n);
    const float step = tile::integerScale(codec, tile::largestFinite(values + first, end - first));
    for (std::uint64_t i = first; i < end; ++i) {
      values[i] += std::min(std::max(residual[i], -step), step);
    }
  }
}

struct Limits {
  float residual;  // a larger one is dropped
  float sum;       // a larger one would not be finite in the tensor
};

// values += residual, except for zeros, whose residual goes into `waiting`.
PAPILIO_CLONES void addWhole(const float* __restrict residual, std::uint64_t n, Limits limits,
                             float* __restrict values, float* __restrict waiting) {
  for (std::uint64_t i = 0; i < n; ++i) {
    const float value = values[i];
    const float before = residual[i];
    const float sum = value + (std::abs(before) <= limits.residual ? before : 0.0F);
    const float added = std::abs(sum) <= limits.sum ? sum : value;
    values[i] = value == 0 ? value : added;
    waiting[i] = value == 0 ? before : 0.0F;
  }
}

// waiting += values - rounded, where that is finite.
PAPILIO_CLONES void addRest(const float* __restrict values, const float* __restrict rounded,
                            std::uint64_t n, float* __restrict waiting) {
  for (std::uint64_t i = 0; i < n; ++i) {
    const float rest = values[i] - rounded[i];
    waiting[i] += std::isfinite(rest) ? rest : 0.0F;
  }
}

// use(at, n, values, waiting) for every tile of the chunk. `values` has the residual added, but for
// the part of it that is `waiting`.
template <class Use>
void eachTile(const ErrorFeedback::Source& source, const std::vector<std::byte>& residual,
              Use use) {
  const RoundShape& shape = *source.shape;
  const bool whole = shape.codec == Codec::int2;
  const Limits limits{whole ? ErrorFeedback::kForeign * largestOf(source) : 0.0F,
                      shape.dtype == DType::float16 ? 65504.0F : std::numeric_limits<float>::max()};
  alignas(64) Floats values;
  alignas(64) Floats before;
  alignas(64) Floats waiting;
  for (std::uint64_t at = 0; at < source.numel; at += tile::kSize) {
    const std::uint64_t n = std::min(tile::kSize, source.numel - at);
    load(shape.dtype, source.data, at, n, values.data());
    tile::decode(In(residualForm(source), residual.data(), source.numel, at), n, before.data());
    if (whole) {
      addWhole(before.data(), n, limits, values.data(), waiting.data());
    } else {
      addOneStep(shape.codec, before.data(), n, values.data());
      waiting.fill(0);
    }
    use(at, n, values.data(), waiting.data());
  }
}

}  // namespace

ErrorFeedback::Tensor ErrorFeedback::tensorOf(const Source& source) {
  return {source.tensor, source.shape->numel, source.shape->dtype, source.shape->op};
}

const std::vector<std::byte>* ErrorFeedback::find(const Source& source) {
  const auto tensor = residuals_.find(tensorOf(source));
  if (tensor == residuals_.end()) return nullptr;
  const auto chunk = tensor->second.chunks.find({source.chunk, source.role});
  const auto size = residualBytes(source);
  const bool fits = chunk != tensor->second.chunks.end() && chunk->second.size() == size;
  return fits ? &chunk->second : nullptr;
}

void ErrorFeedback::sweepFor(const Source& source) {
  const auto end = [](const Tensor& t) { return t.address + t.numel * elementSize(t.dtype); };
  const Tensor next = tensorOf(source);
  for (auto it = residuals_.begin(); it != residuals_.end();) {
    const bool overlaps = it->first.address < end(next) && next.address < end(it->first);
    if (!overlaps && it->second.last.value + kStaleRounds >= source.seq.value) {
      ++it;
      continue;
    }
    bytes_ -= it->second.bytes;
    it = residuals_.erase(it);
  }
}

std::vector<std::byte>& ErrorFeedback::room(const Source& source) {
  const auto size = residualBytes(source);
  const auto found = residuals_.find(tensorOf(source));
  bool known =
      found != residuals_.end() && found->second.chunks.contains({source.chunk, source.role});
  if (known && find(source) == nullptr) {  // a new LinkPlan has changed the size of chunks
    bytes_ -= found->second.bytes;
    residuals_.erase(found);
    known = false;
  }
  if (bytes_ > kSweepBytes && !residuals_.contains(tensorOf(source))) sweepFor(source);
  if (!known) bytes_ += size;
  Residual& residual = residuals_[tensorOf(source)];
  if (!known) residual.bytes += size;
  residual.last = source.seq;
  auto& chunk = residual.chunks[{source.chunk, source.role}];
  // A new one is zero: every scale and every code.
  chunk.resize(size);
  return chunk;
}

void ErrorFeedback::encode(const Source& source, std::byte* out) {
  const auto* residual = find(source);
  if (residual == nullptr) {
    return engine::encode(source.shape->codec, source.shape->dtype, source.data, source.numel, out);
  }
  eachTile(source, *residual, [&](std::uint64_t at, std::uint64_t n, const float* values, float*) {
    tile::encode(values, n, Out(source.shape->codec, out, source.numel, at));
  });
  const auto used = blocksOf(source.numel) * sizeof(float);
  std::fill(out + used, out + scaleBytes(source.numel), std::byte{0});
}

void ErrorFeedback::onCounted(const Source& source) {
  auto& residual = room(source);
  alignas(64) Floats rounded;
  std::array<std::byte, tile::kSize + tile::kSize / kCodecBlock * sizeof(float) + 16> sent;
  const auto keep = [&](std::uint64_t at, std::uint64_t n, const float* values, float* waiting) {
    tile::encode(values, n, Out(source.shape->codec, sent.data(), n, 0));
    tile::decode(In(source.shape->codec, sent.data(), n, 0), n, rounded.data());
    addRest(values, rounded.data(), n, waiting);
    tile::encode(waiting, n, Out(residualForm(source), residual.data(), source.numel, at));
  };
  eachTile(source, residual, keep);
}

}  // namespace papilio::engine
