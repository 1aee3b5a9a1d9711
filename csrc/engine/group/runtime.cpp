#include "engine/group/runtime.hpp"

namespace papilio::engine {

using fault::Machine;

void GroupRuntime::cancel(Seq seq, fault::ErrorKind kind, const std::string& text) {
  if (seq.value >= kMessageNumbers) return messages_.cancel(seq, kind, text);
  attempts_.flush();
  collectives_.tell<&Machine::cancel>(seq, kind, text);
}

void GroupRuntime::abort(const std::string& why) {
  attempts_.flush();
  collectives_.tell<&Machine::cancelAll>(fault::ErrorKind::aborted, why);
  messages_.abortAll(why);
  views_.abort();
}

void GroupRuntime::abandon(const std::string& why) {
  collectives_.abandon(why);
  attempts_.abandon(why);
  messages_.abandon(why);
  views_.abort();
}

void GroupRuntime::onJoin(Rank rank, Incarnation incarnation) {
  group_.joined.insert(rank);
  collectives_.tell<&Machine::onPeerUp>(rank, incarnation);
  views_.onJoin(rank);
  publishWhoIsReady();
  group_.schedule(rank);
}

void GroupRuntime::onGone(Rank rank, Reason reason, const std::string& evidence) {
  if (reason == Reason::unreachable) {
    std::lock_guard lock(group_.shared->mutex);
    group_.shared->refused[rank] = evidence;
  }
  collectives_.sender().dropRank(rank);
  collectives_.tell<&Machine::onPeerGone>(rank, reason, evidence);
  messages_.onGone(rank, reason);
  publishWhoIsReady();
}

void GroupRuntime::publishWhoIsReady() {
  std::lock_guard lock(group_.shared->mutex);
  std::erase_if(group_.shared->not_ready,
                [&](const auto& entry) { return !machine().members().joining(entry.first); });
  group_.shared->changed.notify_all();
}

void GroupRuntime::onControl(Rank from, const ControlBody& body) {
  if (const auto* offer = std::get_if<msg::Offer>(&body)) return messages_.onControl(from, *offer);
  const auto of_message = [](const auto* m) {
    return m != nullptr && m->seq.value >= kMessageNumbers;
  };
  if (auto* m = std::get_if<msg::Want>(&body); of_message(m)) return messages_.onControl(from, *m);
  if (auto* m = std::get_if<msg::Quit>(&body); of_message(m)) return messages_.onControl(from, *m);
  if (const auto* word = std::get_if<msg::Next>(&body)) return views_.onWord(from, *word);
  if (const auto* m = std::get_if<msg::Huddle>(&body)) return huddles_.onMemory(from, *m);
  if (const auto* want = std::get_if<msg::Want>(&body)) group_.shared->onBegun(want->seq);
  const auto* leave = std::get_if<msg::Leave>(&body);
  if (leave != nullptr && leave->for_next_view) views_.onAhead(from);
  collectives_.tell<&Machine::control>(from, body);
}

void GroupRuntime::receive(const DataHeader& header, const Incoming& payload) {
  const bool chunk = header.type == MessageType::contribution || header.type == MessageType::result;
  if (payload.on_device && !chunk) return;
  if (header.type == MessageType::piece)
    return messages_.receive(header.src, header, payload.bytes);
  collectives_.receive(header.src, header, payload);
}

// Results go first, since others wait for them; contributions, which make more work, last.
Produced GroupRuntime::produce(Rank to, Outgoing& out, bool idle) {
  if (!group_.joined.contains(to) || machine().members().gone(to)) return Produced::nothing;
  Sender& sender = collectives_.sender();
  if (sender.produceResult(to, out) == Produced::message) return Produced::message;
  Produced what = sender.produceBlock(to, out);
  if (what == Produced::message) collectives_.drain();
  if (what == Produced::nothing) what = messages_.produce(to, out);
  return what == Produced::nothing ? sender.produceContribution(to, out, idle) : what;
}

void GroupRuntime::tick() {
  if (!attached_ && group_.shared->boundaries.load() != 0) {
    attached_ = true;
    group_.machine.tell<&Machine::onAttached>();
  }
  collectives_.tell<&Machine::tick>();
  messages_.tick();
  views_.tick();
}

bool GroupRuntime::flushed(Rank rank) const {
  return (collectives_.sender().flushed(rank) && messages_.flushed(rank)) ||
         machine().members().gone(rank);
}

bool GroupRuntime::quiet() const {
  if (!collectives_.idle() || !attempts_.idle() || !messages_.idle() || !views_.idle())
    return false;
  for (std::uint32_t r = 0; r < config().size; ++r) {
    if (!flushed(Rank{r})) return false;
  }
  return true;
}

std::optional<Rank> GroupRuntime::rankOf(PeerId peer) const {
  for (std::uint32_t r = 0; r < config().size; ++r) {
    if (Rank{r} != config().rank && group_.peers[r] == peer) return Rank{r};
  }
  return std::nullopt;
}

std::vector<BlacklistInfo> GroupRuntime::blacklist() const {
  std::vector<BlacklistInfo> out;
  const Time now = group_.host.now();
  for (const auto& entry : machine().members().blacklist().entries()) {
    BlacklistInfo info;
    info.entry = entry;
    info.since_seconds_ago = toSeconds(now - entry.since);
    if (entry.expires != kNever) info.expires_in_seconds = toSeconds(entry.expires - now);
    out.push_back(info);
  }
  return out;
}

StatsMap GroupRuntime::stats() const {
  StatsMap out{{"views", static_cast<double>(config().view.value)},
               {"view_change_under_way", views_.idle() ? 0.0 : 1.0}};
  collectives_.addStats(out);
  out["rounds_open"] += static_cast<double>(attempts_.size());
  huddles_.addStats(out);
  messages_.addStats(out);
  return out;
}

}  // namespace papilio::engine
