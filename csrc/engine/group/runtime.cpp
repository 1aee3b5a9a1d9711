#include "engine/group/runtime.hpp"

namespace papilio::engine {

using fault::Machine;

// A miner does not wait for other miners, and takes them to be live until it hears otherwise.
GroupRuntime::GroupRuntime(GroupHost& host, GroupConfig config, Incarnation incarnation,
                           std::shared_ptr<GroupShared> shared)
    : group_(host, std::move(config), incarnation, std::move(shared)) {
  if (group_.on_demand.empty()) return;
  group_.on_demand.forEach(
      [&](Rank rank) { collectives_.tell<&Machine::onPeerUp>(rank, Incarnation{}); });
  publishWhoIsReady();
}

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
  group_.onJoin(rank);
  if (config().options.miners.contains(rank)) {
    for (const auto& [miner, reason] : lost_miners_) {
      group_.sendControl(rank, msg::Quit{msg::Quit::kNoCall, reason, only(miner)});
    }
  }
  collectives_.tell<&Machine::onPeerUp>(rank, incarnation);
  views_.onJoin(rank);
  publishWhoIsReady();
  group_.schedule(rank);
}

void GroupRuntime::onGone(Rank rank, Reason reason, const std::string& evidence) {
  reportToMiners(rank, reason);
  if (reason == Reason::unreachable) {
    std::lock_guard lock(group_.shared->mutex);
    group_.shared->refused[rank] = evidence;
  }
  collectives_.sender().dropRank(rank);
  collectives_.tell<&Machine::onPeerGone>(rank, reason, evidence);
  messages_.onGone(rank, reason);
  publishWhoIsReady();
}

// Miners without a link to that rank would not notice. Only evictions reach them otherwise.
void GroupRuntime::reportToMiners(Rank rank, Reason reason) {
  const ContributorSet& miners = config().options.miners;
  if (!miners.contains(rank) || miners.contains(config().rank)) return;
  lost_miners_[rank] = reason;
  ((miners & machine().members().present()) - only(rank)).forEach([&](Rank to) {
    group_.sendControl(to, msg::Quit{msg::Quit::kNoCall, reason, only(rank)});
  });
}

// If a miner has joined here, its own link tells. The report could overtake its last data.
void GroupRuntime::onLostMiners(Rank from, const msg::Quit& report) {
  if (config().options.miners.contains(from) || machine().members().gone(from)) return;
  ((report.culprits & group_.on_demand) - group_.joined).forEach([&](Rank rank) {
    onGone(rank, report.why, "reported by the validator with rank " + std::to_string(from.value));
  });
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
  if (auto* m = std::get_if<msg::Quit>(&body); m != nullptr && m->seq == msg::Quit::kNoCall) {
    return onLostMiners(from, *m);
  }
  if (const auto* announcement = std::get_if<msg::Next>(&body))
    return views_.onAnnouncement(from, *announcement);
  if (const auto* m = std::get_if<msg::FastPathMemory>(&body))
    return fast_path_control_.onMemory(from, *m);
  if (const auto* want = std::get_if<msg::Want>(&body)) group_.shared->onBegun(want->seq);
  // A late rank to which the collective sends nothing hears of it only when the others stall.
  if (const auto* ask = std::get_if<msg::Ask>(&body)) group_.shared->onBegun(ask->about);
  if (const auto* status = std::get_if<msg::Status>(&body)) group_.shared->onBegun(status->stuck);
  const auto* leave = std::get_if<msg::Leave>(&body);
  if (leave != nullptr && leave->for_next_view) views_.onAhead(from);
  if (leave != nullptr && !leave->for_next_view) reportToMiners(from, Reason::left);
  collectives_.tell<&Machine::control>(from, body);
}

void GroupRuntime::receive(const DataHeader& header, std::span<const std::byte> payload) {
  if (header.type == MessageType::piece) return messages_.receive(header.src, header, payload);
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
  fast_path_control_.addStats(out);
  messages_.addStats(out);
  return out;
}

}  // namespace papilio::engine
