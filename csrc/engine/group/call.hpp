// A collective of the local rank that has not ended: the only place that knows user memory.
#pragma once

#include <chrono>
#include <map>
#include <memory>
#include <memory_resource>
#include <optional>
#include <set>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "core/layout.hpp"
#include "engine/engine.hpp"
#include "engine/memory/shared_blocks.hpp"

namespace papilio::engine {

// What every submission comes with.
struct Ticket {
  using Clock = std::chrono::steady_clock;
  Seq seq;
  Duration timeout{};
  Clock::time_point issued;
  mutable DoneFn done;

  // Ends a submission of which no machine makes a report.
  void fail(const RoundShape& shape, fault::ErrorKind kind, const std::string& text,
            bool abandoned = false) const;
};

// A block that waits for those of others (StrictPhase::Sum).
struct Summand {
  Rank rank;
  const std::byte* data = nullptr;  // unless it is `held`, and may move
  BlockRef held;
  std::optional<std::uint32_t> checksum;  // that it has yet to be checked against
};

struct Call {
  explicit Call(std::pmr::memory_resource* memory)
      : encoded(memory), summands(memory), saved_(memory) {}

  Ticket ticket;
  RoundShape shape;
  SchemaHash schema;
  Algorithm algorithm = Algorithm::none;
  std::byte* data = nullptr;             // AllreduceRequest
  std::shared_ptr<const Places> places;  // the same
  const std::byte* original = nullptr;   // the same, or else `data`
  Layout layout;
  std::vector<fault::ReportChunk> ranges;  // fault::HostShare
  bool keeps_results = false;              // in its tensor (payloads.cpp)
  // The chunks that this rank has encoded with a residual. It may count in others as well, through
  // the sum of its host.
  std::pmr::set<ChunkIndex> encoded;
  std::optional<StrictRequest> strict;
  SharedBlocks shared;  // of that
  // By phase and block, in the order of the ranks.
  std::pmr::map<std::pair<std::uint16_t, ChunkIndex>, std::pmr::vector<Summand>> summands;

  std::byte* output(ChunkIndex chunk) const;       // where its result goes
  const std::byte* input(ChunkIndex chunk) const;  // what this rank gives
  // Call it before writing to `place`. The caller must then save the old content in `storage`, for
  // undo(). Returns false if that was done before.
  bool claim(std::byte* place, std::span<const std::byte> storage) {
    return saved_.try_emplace(place, storage).second;
  }
  // The same for output(). Returns the storage, or nullptr if nothing must be saved.
  std::byte* claimBefore(ChunkIndex chunk);
  // It has ended well: every piece of a gather becomes all one rank's. A miner's replaces no other.
  void deliver(const fault::Report& report, const ContributorSet& miners) const;
  void undo() const;  // it has failed

 private:
  std::pmr::map<std::byte*, std::span<const std::byte>> saved_;  // by place, what was there
};

class Calls {
 public:
  explicit Calls(std::pmr::memory_resource* memory) : calls_(memory) {}

  Call& add(Seq seq) {
    return calls_.try_emplace(seq, calls_.get_allocator().resource()).first->second;
  }
  Call* find(Seq seq) {  // nullptr: it is over
    const auto it = calls_.find(seq);
    return it == calls_.end() ? nullptr : &it->second;
  }
  auto take(Seq seq) { return calls_.extract(seq); }
  void failAll(fault::ErrorKind kind, const std::string& text);
  std::size_t size() const { return calls_.size(); }

 private:
  std::pmr::map<Seq, Call> calls_;
};

// Sums of the ranks of a host become what the user may see: their mean, or that times `ranks`.
void scaleHostSums(const std::vector<fault::ReportChunk>& sums, const RoundShape& shape,
                   std::uint32_t ranks, std::byte* tensor, ElementRange within);

}  // namespace papilio::engine
