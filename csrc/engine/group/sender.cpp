#include "engine/group/sender.hpp"

#include <algorithm>
#include <cstdlib>

namespace papilio::engine {

Sender::Sender(GroupContext& group, Calls& calls, Payloads& payloads)
    : group_(group),
      calls_(calls),
      payloads_(payloads),
      damage_(std::getenv("PAPILIO_TEST_DAMAGE")) {
  outboxes_.reserve(group.config.size);  // to move one would take it out of that memory
  for (std::uint32_t r = 0; r < group.config.size; ++r)
    outboxes_.emplace_back(&group.memory, group.config.options.internet);
  for (Rank reducer{0}; reducer.value < group.config.size; ++reducer.value) {
    const Rank via = group.machine->relays().between(group.config.rank, reducer);
    if (via != reducer) outboxes_[via.value].relayed.push_back(reducer);
  }
}

void Sender::queue(const fault::effect::SendContribution& e) {
  const Call* call = calls_.find(e.seq);
  if (call == nullptr) return;
  outboxes_[e.to.value].contributions.push({e.seq, e.chunk, call->layout.owner(e.chunk)});
  group_.schedule(e.to);
}

void Sender::queue(const fault::effect::SendResult& e) {
  DataHeader header = group_.machine->resultHeader(e.seq, e.schema, e.chunk);
  if (e.to == group_.config.rank || header.contributors.empty()) return;
  KeptChunk result = payloads_.fetchResult({e.seq, e.schema, e.chunk});
  if (!result.block) return;
  header.flags |= e.flags;
  header.payload_checksum = result.checksum;
  outboxes_[e.to.value].results.push_back({header, std::move(result.block)});
  group_.schedule(e.to);
}

void Sender::queue(const fault::effect::SendBlocks& e) {
  outboxes_[e.to.value].pieces.push_back({e.seq, e.phase, 0});
  group_.schedule(e.to);
}

void Sender::queueAgain(Rank to, const DataHeader& sent) {
  if (sent.type == MessageType::contribution) {
    const Call* call = calls_.find(sent.seq);
    if (call != nullptr && (sent.flags & kToRelay) != 0) to = call->layout.owner(sent.chunk);
    queue(fault::effect::SendContribution{to, sent.seq, sent.chunk});
  } else if (sent.type == MessageType::result) {
    queue(fault::effect::SendResult{to, sent.seq, sent.schema, sent.chunk, sent.flags});
  }
}

Produced Sender::seal(TestPhase phase, DataHeader& header, Rank to, Outgoing& out) {
  damage_.onSend(phase, header, to, group_.host.pool(), out.payload);
  group_.hook.whenPosted(phase, header.seq);
  if (group_.config.options.internet) out.pace = group_.machine->paceTo(to, header.seq);
  group_.seal(header, out);
  return Produced::message;
}

Produced Sender::produceResult(Rank to, Outgoing& out) {
  auto& results = outboxes_[to.value].results;
  if (results.empty()) return Produced::nothing;
  out.payload = std::move(results.front().payload);
  seal(TestPhase::returning, results.front().header, to, out);
  results.pop_front();
  return Produced::message;
}

Produced Sender::produceBlock(Rank to, Outgoing& out) {
  for (auto& pieces = outboxes_[to.value].pieces; !pieces.empty(); pieces.pop_front()) {
    const Piece piece = pieces.front();
    Call* call = calls_.find(piece.seq);
    if (call == nullptr || !call->strict) continue;
    const StrictPhase::Piece& both = call->strict->phases[piece.phase].pieces[to.value];
    const std::uint64_t bytes = both.send_bytes;
    // Two of a host that exchange have work while they wait for each other, and few blocks stay in
    // the caches. The first always goes: what is under way may be held for another group's sum.
    const PeerId peer = group_.peers[to.value];
    if (piece.next != 0 && both.recv_bytes >= bytes && group_.host.transport().readsInPlace(peer) &&
        group_.host.bytesUnderWay(peer) >= maxChunkBytes(2, group_.config.options.near)) {
      break;
    }
    const ElementRange block = partOf(bytes, group_.block_bytes, piece.next);
    StagedBlock staged = payloads_.strict().stage(*call, piece.phase, to, block);
    if (!staged.block) return Produced::no_memory;
    DataHeader header;
    header.type = MessageType::block;
    header.seq = piece.seq;
    header.schema = call->schema;
    header.chunk = ChunkIndex{pieces.front().next++};
    header.attempt = piece.phase;
    staged.describeIn(header);
    out.payload = std::move(staged.block);
    group_.seal(header, out);
    if (block.stop == bytes) {
      pieces.pop_front();
      group_.machine.tell<&fault::Machine::onBlocksPosted>(group_.host.now(), to, piece.seq,
                                                           piece.phase);
    }
    return Produced::message;
  }
  return Produced::nothing;
}

// Per reducer: a rank needs two chunks in all, or more.
std::uint32_t Sender::busyCredits() const {
  return group_.machine->members().present().count() == 2 ? 2 : 1;
}

// Contributions for other hosts go first, because they have the longer route.
Produced Sender::produceContribution(Rank to, Outgoing& out, bool idle) {
  for (const Rank reducer : outboxes_[to.value].relayed) {
    const Produced what = produceFor(reducer, to, out, true);
    if (what != Produced::nothing) return what;
  }
  return produceFor(to, to, out, idle);
}

KeptChunk Sender::stage(Call& call, const DataHeader& header) {
  if ((header.flags & kFromRelay) == 0) return payloads_.chunks().stage(call, header.chunk);
  return payloads_.fetchResult(
      {header.seq, header.schema, fault::protocol::relaySlot(header.chunk)});
}

Produced Sender::produceFor(Rank reducer, Rank to, Outgoing& out, bool idle) {
  for (CreditQueue& queue = outboxes_[reducer.value].contributions; queue.next() != nullptr;
       queue.drop()) {
    const CreditQueue::Item item = *queue.next();
    Call* call = calls_.find(item.seq);
    if (call == nullptr || !group_.machine->wantsSend(reducer, item.seq, item.chunk)) continue;
    if (const auto hop = group_.machine->nextHop(item.seq, item.chunk); hop != to) {
      if (hop) group_.schedule(*hop);
      return Produced::nothing;
    }
    // While there is work, more large ones would only wait, and leave the caches meanwhile. Where
    // nothing is summed, all that listen read one copy.
    if (!idle && queue.next(busyCredits()) == nullptr && sums(call->shape.kind) &&
        call->layout.payload(item.chunk) > BlockPool::kLargest / 2) {
      return Produced::when_idle;
    }
    DataHeader header = group_.machine->contributionHeader(item.seq, item.chunk);
    if ((header.flags & kListens) == 0) {
      KeptChunk staged = stage(*call, header);
      if (!staged.block) return Produced::no_memory;
      header.payload_checksum = staged.checksum;
      out.payload = std::move(staged.block);
    }
    queue.take();
    return seal(TestPhase::contributing, header, to, out);
  }
  return Produced::nothing;
}

void Sender::returnCredit(Seq seq, ChunkIndex chunk) {
  for (std::uint32_t r = 0; r < outboxes_.size(); ++r) {
    CreditQueue& queue = outboxes_[r].contributions;
    queue.onAnswered(seq, chunk);
    if (queue.queued() != 0) group_.schedule(Rank{r});
  }
}

void Sender::dropCall(Seq seq) {
  for (std::uint32_t r = 0; r < outboxes_.size(); ++r) {
    Outbox& outbox = outboxes_[r];
    if (!outbox.pieces.empty()) {
      std::erase_if(outbox.pieces, [&](const Piece& piece) { return piece.seq == seq; });
    }
    if (outbox.contributions.idle()) continue;
    outbox.contributions.forget(seq);
    group_.schedule(Rank{r});  // later calls may have waited for its credits
  }
}

void Sender::dropRank(Rank rank) {
  outboxes_[rank.value] = Outbox(&group_.memory, group_.config.options.internet);
}

void Sender::addStats(StatsMap& stats) const {
  if (damage_.on()) stats["test.damaged_bytes"] = static_cast<double>(damage_.bytes());
}

}  // namespace papilio::engine
