// A collective of the local rank that has not ended: the only place that knows user memory.
#pragma once

#include <chrono>
#include <map>
#include <memory>
#include <memory_resource>
#include <optional>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "core/layout.hpp"
#include "engine/engine.hpp"
#include "engine/shared_blocks.hpp"

namespace papilio::engine {

// What every submission comes with.
struct Ticket {
  using Clock = std::chrono::steady_clock;
  Seq seq;
  Duration timeout{};
  Clock::time_point issued;
  DoneFn done;

  // Ends a submission of which no machine makes a report.
  void fail(const RoundShape& shape, fault::ErrorKind kind, const std::string& text) const;
};

struct Call {
  Ticket ticket;
  RoundShape shape;
  SchemaHash schema;
  std::byte* data = nullptr;             // AllreduceRequest
  std::shared_ptr<const Places> places;  // the same
  Layout layout;
  std::vector<fault::ReportChunk> ranges;  // fault::HostShare
  bool keeps_results = false;              // in its tensor (payloads.cpp)
  std::vector<bool> saved;                 // the chunks that are in Places::before
  std::optional<StrictRequest> strict;
  SharedBlocks shared;  // of that
  // The blocks that it has put into pieces with a `before`: where, and what was there.
  std::vector<std::pair<std::byte*, std::span<const std::byte>>> replaced;

  bool onDevice() const { return shape.codec == Codec::device; }
  std::byte* output(ChunkIndex chunk) const;       // where its result goes
  const std::byte* input(ChunkIndex chunk) const;  // what this rank gives
  // Before anything goes to output(): where the caller is to put what is there. nullptr: nowhere.
  std::byte* claimBefore(ChunkIndex chunk);
  // It has ended well: every piece of a gather becomes all one rank's.
  void deliver(const fault::Report& report) const;
  void undo() const;  // it has failed

 private:
  std::byte* before(ChunkIndex chunk) const { return places->before + (output(chunk) - data); }
  bool isSaved(ChunkIndex chunk) const {  // a later pass has other numbers for the same chunks
    return !saved.empty() && saved[chunk.value % saved.size()];
  }
};

class Calls {
 public:
  explicit Calls(std::pmr::memory_resource* memory) : calls_(memory) {}

  Call& add(Seq seq) { return calls_[seq]; }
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
