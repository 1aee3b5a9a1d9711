// One chunk that is being reduced: what goes in, and by which rules.
#pragma once

#include <memory_resource>
#include <vector>

#include "engine/engine.hpp"
#include "engine/kernels/checked_sum.hpp"
#include "engine/kernels/codec.hpp"
#include "engine/memory/round_buffers.hpp"
#include "fault/protocol/relays.hpp"

namespace papilio::engine {

struct Reduction {
  Reduction(const GroupConfig& group, std::pmr::memory_resource* memory)
      : config(group),
        inputs(memory),
        terms(memory),
        ranks(memory),
        unchecked(memory),
        kept(memory) {}

  // In the order of the ranks.
  void add(Rank rank, const std::byte* data, const fault::Term& term);
  bool partial() const { return fault::protocol::isRelaySlot(key.chunk); }
  std::uint32_t represented() const;  // ranks
  ContributorSet senders() const;
  ContributorSet damaged() const;  // known after the sum
  Factor factor() const;           // makes the result of the weighted sum
  // Could a NaN or an infinity in the result be a reason to do without some of the inputs?
  bool dropsNonFinite() const;
  // Leaves out these inputs (ascending), which have one. False: they are too many for that.
  bool leaveOut(const std::vector<std::size_t>& nonfinite);
  void remove(std::size_t input);

  const GroupConfig& config;
  ChunkKey key;
  RoundShape shape;
  std::uint64_t start = 0;  // in elements of the tensor
  std::uint64_t numel = 0;
  std::uint32_t payload_bytes = 0;
  // The chunk in the tensor, if the result is certain to go there.
  std::byte* output = nullptr;
  const std::byte* tensor = nullptr;  // of this rank's call, unless that has ended
  Clipping* clipping = nullptr;       // the same
  std::pmr::vector<CodedInput> inputs;
  std::pmr::vector<fault::Term> terms;
  std::pmr::vector<Rank> ranks;
  std::pmr::vector<Unchecked> unchecked;
  RoundBuffers::Contributions kept;  // where the data of others is
  std::size_t left_out = 0;
  bool unusable = false;  // a partial sum that is not finite
  KeptChunk result;       // of no use without inputs, or if one is damaged
};

}  // namespace papilio::engine
