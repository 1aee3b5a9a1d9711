// The attempts of one rank that are under way. The next one begins when its predecessor has
// finished its exchange, and so runs beside that one's last all-gather, checksum and closing vote.
// It is a state machine without threads or clocks.
#pragma once

#include <array>
#include <deque>
#include <optional>

#include "slices/attempt.hpp"

namespace papilio::slices {

class Pipeline {
 public:
  // They must outlive it.
  struct Streams {
    Stream& outgoing;
    Stream& incoming;
    std::array<Stream*, 2> checks;  // the attempts take them in turn
  };
  struct Batch {
    Plan plan;
    std::vector<BatchEntry> entries;
    Route& route;
    Lease slab;
    NodeCollectives& collectives;
  };
  struct Outcome {
    Totals totals;
    Traffic traffic;
  };

  Pipeline(const Streams& streams, NodeBarrier& barrier, std::uint64_t stripe_bytes = kStripeBytes)
      : streams_(streams), barrier_(barrier), stripe_bytes_(stripe_bytes) {}

  // All ranks add the same batches in the same order, but at any time.
  void add(Batch batch);
  bool empty() const { return stages_.empty(); }
  // Removes the oldest attempt if it has finished.
  std::optional<Outcome> takeFinished();

  // These are those of an Attempt, and need one.
  bool advance();
  bool waitsForStreams() const;
  bool waitsForDevice() const;
  bool windDown();
  Route& route() const { return stages_[running() - 1].batch.route; }  // the one to wait for

 private:
  struct Stage {
    Stage(Batch given, const Pipeline& pipeline);
    const Batch batch;
    Attempt attempt;
  };

  std::size_t running() const;

  const Streams streams_;
  NodeBarrier& barrier_;
  const std::uint64_t stripe_bytes_;
  std::deque<Stage> stages_;
  std::size_t added_ = 0;
};

}  // namespace papilio::slices
