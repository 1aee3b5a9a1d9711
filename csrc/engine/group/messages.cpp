#include "engine/group/messages.hpp"

namespace papilio::engine {

Messages::Messages(GroupContext& group, Copier& copier)
    : group_(group),
      copier_(copier),
      machine_(group.config.rank, group.config.size, group.block_bytes),
      accepted_(group.config.size) {
  group.config.absent.forEach(
      [&](Rank rank) { machine_.onPeerGone(rank, group.config.absent_because); });
}

void Messages::submit(Ticket ticket, const MessageRequest& request) {
  if (request.peer) group_.need(only(*request.peer));  // otherwise the sender connects
  fault::p2p::Operation operation;
  operation.id = ticket.seq;
  operation.peer = request.peer;
  operation.tag = request.tag;
  operation.bytes = request.bytes;
  operation.exact = request.exact;
  operation.deadline = group_.host.now() + ticket.timeout;
  open_[operation.id] = {std::move(ticket), request};
  request.sends ? machine_.send(operation) : machine_.receive(operation);
  drain();
}

void Messages::cancel(Seq id, fault::ErrorKind kind, const std::string& text) {
  machine_.cancel(id, kind, text);
  drain();
}

void Messages::abortAll(const std::string& why) {
  machine_.cancelAll(fault::ErrorKind::aborted, why);
  drain();
}

void Messages::abandon(const std::string& why) {
  for (const auto& [id, open] : std::exchange(open_, {})) {
    open.ticket.fail(open.request.shape, fault::ErrorKind::aborted, why);
  }
}

void Messages::onGone(Rank rank, Reason reason) {
  accepted_[rank.value].clear();
  machine_.onPeerGone(rank, reason);
  drain();
}

void Messages::tick() {
  machine_.tick(group_.host.now());
  drain();
}

void Messages::drain() {
  for (auto effects = machine_.takeEffects(); !effects.empty(); effects = machine_.takeEffects()) {
    for (const auto& effect : effects) std::visit([&](const auto& e) { perform(e); }, effect);
  }
}

void Messages::perform(const fault::p2p::SendBlocks& e) {
  accepted_[e.to.value].push_back({e.id, 0});
  group_.schedule(e.to);
}

void Messages::perform(const fault::p2p::Finish& e) {
  const auto taken = open_.extract(e.id);
  if (taken.empty()) return;
  const auto& [ticket, request] = taken.mapped();
  Completion completion;
  completion.seq = e.id;
  completion.error = e.error;
  completion.peer = e.peer;
  completion.report.seq = Seq{e.id.value - kMessageNumbers};
  completion.report.view = group_.config.view;
  completion.report.shape = request.shape;
  completion.report.nbytes = request.bytes;
  completion.report.elapsed = Ticket::Clock::now() - ticket.issued;
  if (e.error) completion.report.outcome = fault::Outcome::local;
  if (ticket.done) ticket.done(completion);
}

Produced Messages::produce(Rank to, Outgoing& out) {
  for (auto& queue = accepted_[to.value]; !queue.empty(); queue.pop_front()) {
    const Accepted item = queue.front();
    const auto it = open_.find(item.id);
    if (it == open_.end()) continue;  // it failed meanwhile
    const MessageRequest& request = it->second.request;
    const ElementRange block = partOf(request.bytes, group_.block_bytes, item.next);
    StagedBlock staged = copier_.stageBlock({request.data + block.start, block.size()});
    if (!staged.block) return Produced::no_memory;
    DataHeader header;
    header.type = MessageType::piece;
    header.seq = item.id;
    header.schema = SchemaHash{1};  // pieces have none; the header wants one
    header.chunk = ChunkIndex{queue.front().next++};
    staged.describeIn(header);
    out.payload = std::move(staged.block);
    group_.seal(header, out);
    if (block.stop == request.bytes) {
      queue.pop_front();
      machine_.onPosted(item.id);
      drain();
    }
    return Produced::message;
  }
  return Produced::nothing;
}

void Messages::receive(Rank from, const DataHeader& header, std::span<const std::byte> payload) {
  const auto wanted = machine_.wants(from, header.seq, header.chunk.value);
  const auto it = wanted ? open_.find(wanted->receive) : open_.end();
  if (it == open_.end()) return;
  const ElementRange block = partOf(wanted->bytes, group_.block_bytes, header.chunk.value);
  const bool fits = block.size() != 0 && payload.size() == block.size();
  std::byte* to = it->second.request.data + block.start;
  if (fits && copier_.putIntact(to, payload, wanted->bytes, header)) {
    machine_.onPlaced(from, header.seq, header.chunk.value);
  } else {
    machine_.onDamaged(from, header.seq);
  }
  drain();
}

void Messages::addStats(StatsMap& stats) const {
  stats["messages_open"] = static_cast<double>(machine_.open());
  stats["sends_open"] = static_cast<double>(machine_.unsent());
}

}  // namespace papilio::engine
