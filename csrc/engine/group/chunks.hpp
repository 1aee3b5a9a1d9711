// What is done to the chunks of a tensor, by where it is: host_chunks.hpp, device_chunks.hpp.
#pragma once

#include <functional>

#include "engine/group/call.hpp"
#include "engine/group/context.hpp"
#include "engine/group/reduction.hpp"

namespace papilio::engine {

class Chunks {
 public:
  using Reduced = std::function<void(Reduction&)>;
  virtual ~Chunks() = default;

  // What this rank gives, as it travels; an empty block without memory.
  virtual KeptChunk stage(Call& call, ChunkIndex chunk) = 0;
  // `then` runs here or later, unless the group has ended by then. `job` may be moved from.
  virtual void reduce(Reduction& job, const Reduced& then) = 0;
  // A result goes into the tensor. False: it came damaged, and Call::input() is as it was.
  virtual bool apply(Call& call, const DataHeader& header, const Incoming& result) = 0;
  virtual void applyKept(Call& call, ChunkIndex chunk, const BlockRef& result) = 0;
  // No result will come for that chunk of an average: GroupOptions::fallback.
  virtual void fillLocal(const Call& call, ChunkIndex chunk) = 0;
};

}  // namespace papilio::engine
