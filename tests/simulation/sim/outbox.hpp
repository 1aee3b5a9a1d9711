// What a simulated node still has to send to one peer. Results first, then blocks, then
// contributions, of which only some may be unanswered.
#pragma once

#include <deque>

#include "core/credit_queue.hpp"
#include "core/wire.hpp"
#include "sim/network.hpp"

namespace papilio::sim {

struct QueuedResult {
  DataHeader header;
  SharedBytes payload;
};
struct QueuedBlocks {
  Seq seq;
  std::uint16_t phase = 0;
  std::uint32_t next = 0;
};

struct Outbox {
  static constexpr std::uint32_t kWindow = 16;  // messages on the wire

  std::deque<QueuedResult> results;
  std::deque<QueuedBlocks> blocks;
  CreditQueue contributions;
  std::uint32_t on_wire = 0;
  std::uint64_t sent = 0;  // messages, ever

  void clear() {
    results.clear();
    blocks.clear();
    contributions = {};
  }
  bool flushed() const { return results.empty() && blocks.empty(); }
  std::size_t queued() const { return results.size() + blocks.size() + contributions.queued(); }
};

}  // namespace papilio::sim
