// The messages that a group's collectives still have to send to each rank. The queues hold only
// their names, and the user's bytes are staged when the transport can accept them.
#pragma once

#include <deque>
#include <memory_resource>
#include <vector>

#include "core/credit_queue.hpp"
#include "engine/diagnostics/test_damage.hpp"
#include "engine/group/payloads.hpp"

namespace papilio::engine {

class Sender {
 public:
  Sender(GroupContext& group, Calls& calls, Payloads& payloads);

  void queue(const fault::effect::SendContribution& e);
  void queue(const fault::effect::SendResult& e);
  void queue(const fault::effect::SendBlocks& e);
  // Queues a message again that the transport has not delivered, if it is still wanted. Blocks of
  // strict collectives wait for the transport instead, because no eviction depends on them.
  void queueAgain(Rank to, const DataHeader& sent);

  Produced produceResult(Rank to, Outgoing& out);
  Produced produceBlock(Rank to, Outgoing& out);  // the machine hears of the last one of a piece
  Produced produceContribution(Rank to, Outgoing& out, bool idle);

  // The chunk is settled, so its reducer can accept the next one.
  void returnCredit(Seq seq, ChunkIndex chunk);
  void dropCall(Seq seq);  // whatever would read its tensor
  void dropRank(Rank rank);

  // Nothing is owed that it waits for; contributions do not count.
  bool flushed(Rank rank) const {
    return outboxes_[rank.value].results.empty() && outboxes_[rank.value].pieces.empty();
  }
  bool damages(Seq seq) const { return damage_.watches(seq); }
  void addStats(StatsMap& stats) const;

 private:
  // With a reference of its own: the round may be forgotten before a slow peer took it.
  struct Result {
    DataHeader header;
    BlockRef payload;
  };
  // Of a strict phase, cut into blocks as it is sent.
  struct Piece {
    Seq seq;
    std::uint16_t phase = 0;
    std::uint32_t next = 0;  // block
  };
  struct Outbox {
    Outbox(std::pmr::memory_resource* memory, bool internet)
        : results(memory), pieces(memory), contributions(memory, creditsFor(internet)) {}
    std::pmr::deque<Result> results;
    std::pmr::deque<Piece> pieces;
    CreditQueue contributions;  // to this reducer, by whichever route
    std::vector<Rank> relayed;  // the reducers that are reached through this rank
  };

  std::uint32_t busyCredits() const;
  Produced produceFor(Rank reducer, Rank to, Outgoing& out, bool idle);
  KeptChunk stage(Call& call, const DataHeader& header);
  Produced seal(TestPhase phase, DataHeader& header, Rank to, Outgoing& out);

  GroupContext& group_;
  Calls& calls_;
  Payloads& payloads_;
  std::vector<Outbox> outboxes_;  // by rank
  TestDamage damage_;
};

}  // namespace papilio::engine
