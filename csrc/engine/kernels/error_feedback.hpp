// What an integer codec rounded off of this rank's data, added to the next data: without it, what
// is smaller than a step of its block's scale never reaches the others.
//
// The residual belongs to a tensor: its address, shape and chunk. DDP's buckets keep theirs from
// step to step. What a reused address brings by mistake is harmless: a residual never counts for
// more than one step of the block it is added to.
//
// int2 may leave most of an element for later, so it adds the whole residual. Only one of more than
// kForeign times the chunk's largest magnitude is taken for another tensor's, and is dropped. An
// element that is exactly zero travels as zero, and its residual waits for the next other value.
//
// A contribution is staged any number of times (another reducer, damage on the way), each time with
// the same bytes: the residual moves on once, when a result says that this rank is in it. A rank
// that was left out, or filled the chunk with its local values, keeps the residual that it had.
//
// Residuals are kept as int8, in 1.02 bytes per element. Those of int2 are kept as fp16, because in
// int8 the large ones would erase the small ones of their block. Above kSweepBytes, a new tensor
// displaces those whose memory it overlaps, and those that have not been seen for kStaleRounds.
// A new view is a new group: nothing survives a new layout. One thread.
#pragma once

#include <compare>
#include <cstddef>
#include <cstdint>
#include <map>
#include <utility>
#include <vector>

#include "core/codec.hpp"
#include "core/ids.hpp"
#include "core/round_shape.hpp"

namespace papilio::engine {

class ErrorFeedback {
 public:
  static constexpr std::uint64_t kSweepBytes = 256ULL << 20;
  static constexpr std::uint64_t kStaleRounds = 1024;
  static constexpr float kForeign = 8.0F;

  // Which codecs round off so much that it matters.
  static bool applies(Codec form) { return form == Codec::int8 || appliesToSums(form); }
  // With so few values per block, rounding a sum would undo the contributors' error feedback.
  static bool appliesToSums(Codec form) { return form == Codec::int4 || form == Codec::int2; }

  // Each enters the result with another weight, so each has its own residual. A rank has several
  // roles for one chunk when the reducer changes, as that of a small tensor does in every round.
  enum class Role : std::uint8_t { contributor, relay, reducer };

  // A chunk of a tensor that takes part in round `seq`. `data`: of the chunk.
  struct Source {
    const std::byte* tensor = nullptr;
    const RoundShape* shape = nullptr;
    ChunkIndex chunk;
    const std::byte* data = nullptr;
    std::uint64_t numel = 0;
    Seq seq;
    Role role = Role::contributor;
  };

  // encode() of the chunk and its residual.
  void encode(const Source& source, std::byte* out);
  // The chunk, which still holds this rank's values, counted as encoded above.
  void onCounted(const Source& source);

  std::uint64_t bytes() const { return bytes_; }

 private:
  struct Tensor {
    const std::byte* address;
    std::uint64_t numel;
    DType dtype;
    ReduceOp op;
    auto operator<=>(const Tensor&) const = default;
  };
  struct Residual {
    std::map<std::pair<ChunkIndex, Role>, std::vector<std::byte>> chunks;
    std::uint64_t bytes = 0;
    Seq last;  // round
  };
  static Tensor tensorOf(const Source& source);
  const std::vector<std::byte>* find(const Source& source);
  std::vector<std::byte>& room(const Source& source);
  void sweepFor(const Source& source);

  std::map<Tensor, Residual> residuals_;
  std::uint64_t bytes_ = 0;
};

}  // namespace papilio::engine
