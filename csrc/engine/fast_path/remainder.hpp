// The rest of an average whose first elements got their result from a cancelled pairwise exchange
// (pairwise.hpp). It runs as an ordinary round of a shorter tensor, and the caller gets a report on
// the whole tensor.
#pragma once

#include "engine/engine.hpp"

namespace papilio::engine {

struct Remainder {
  std::byte* tensor;
  RoundShape shape;          // of all of it
  fault::ReportChunk ahead;  // what has its result
  fault::Fallback fallback;
  Rank me;
  std::shared_ptr<const Places> places{};  // of the request, which may own the tensor

  std::byte* data() const { return tensor + ahead.stop * elementSize(shape.dtype); }
  std::uint64_t numel() const { return shape.numel - ahead.stop; }
  // Has it ended without any result, and was left as it was? Then conclude() writes the fallback.
  static bool untouched(const Completion& rest);
  // How the call has ended, from how the remainder has. After an error too the report explains
  // every element.
  Completion conclude(Completion rest) const;
};

}  // namespace papilio::engine
