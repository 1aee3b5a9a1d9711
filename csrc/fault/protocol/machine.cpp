#include "fault/protocol/machine.hpp"

#include <algorithm>

#include "fault/mutant.hpp"
#include "fault/vote.hpp"

namespace papilio::fault::protocol {

Machine::Machine(Settings settings, std::pmr::memory_resource* memory)
    : settings_(std::move(settings)),
      members_(settings_.me, settings_.ground.size, settings_.miners),
      peers_(settings_.ground.size),
      memory_(memory),
      first_steps_(settings_.first_rounds) {
  settings_.ground.absent.forEach([&](Rank rank) { members_.remove(rank, Reason::dead); });
}

void Machine::begin(Time now, const std::vector<std::uint32_t>& hosts) {
  settings_.hosts = hosts;
  if (settings_.ground.hierarchical) members_.setRelays({hosts, settings_.ground.absent});
  for (Peer& peer : peers_) peer.came = peer.heard = now;
}

// Rounds.

const Round* Machine::find(Seq seq, const RoundShape& shape) const {
  for (auto it = rounds_.lower_bound({seq, SchemaHash{}});
       it != rounds_.end() && it->first.first == seq; ++it) {
    if (it->second.shape() == shape) return &it->second;
  }
  return nullptr;
}

Round& Machine::roundOf(Seq seq, const RoundShape& shape) {
  if (const Round* known = find(seq, shape)) return const_cast<Round&>(*known);
  const Key key{seq, schemaOf(shape, settings_.group, settings_.view)};
  const auto [it, fresh] =
      rounds_.try_emplace(key, members_, settings_.ground, seq, shape, key.second, memory_);
  if (fresh) {
    if (unsure_until_ != Time{}) it->second.suspend(true, effects_);
    if (const auto quit = quitters_.find(seq); quit != quitters_.end()) {
      quit->second.forEach([&](Rank rank) { it->second.quit(rank, effects_); });
    }
  }
  return it->second;
}

Seq Machine::oldestOpen() const { return open_.empty() ? Seq{newest_.value + 1} : *open_.begin(); }

// Whoever waits begins to count anew.
void Machine::onProgress(Time now) {
  moved_ = now;
  said_ = false;
  appeal_at_ = now + step();
}

void Machine::enter(Time now, Seq seq, const RoundShape& shape, Round::Shares shares) {
  newest_ = std::max(newest_, seq);
  if (open_.empty()) onProgress(now);
  open_.insert(seq);
  if (out()) return finish(seq, whyOut());
  Round& round = roundOf(seq, shape);
  entered_[seq] = &round;
  if (first_steps_.enter(round.schema())) starting_.insert(seq);
  round.enter(std::move(shares), effects_);
  settle(now);
}

void Machine::pass(Time now, Seq seq, const RoundShape& shape) {
  newest_ = std::max(newest_, seq);
  all_open_ = std::max(all_open_, oldestOpen());
  onProgress(now);
  for (Peer& peer : peers_) peer.came = peer.heard = now;
  if (shape.strict || first_steps_.over()) return;
  first_steps_.enter(schemaOf(shape, settings_.group, settings_.view));
}

// Ends what is over here.
void Machine::settle(Time now) {
  if (!members_.miners().empty()) expelDiverged(now);
  const auto over = [&](Seq seq) { return mine(seq)->over(); };
  for (auto it = std::ranges::find_if(open_, over); it != open_.end();
       it = std::ranges::find_if(open_, over)) {
    if (changing(*it)->conclude(effects_)) finish(*it, {});
    onProgress(now);
  }
  const auto hopeless = std::ranges::find_if(open_, [&](Seq s) { return mine(s)->hopeless(); });
  if (hopeless == open_.end()) return;
  const ContributorSet gone = ContributorSet::firstN(members_.size()) - members_.in();
  RoundError error{ErrorKind::peer_failed, gone, Reason::dead};
  if (gone.empty()) error.ranks = members_.in() - only(settings_.me);
  error.text = "a rank of this host failed during an in-place all-reduce, and the inputs are lost";
  if (members_.isMiner(settings_.me)) error = withoutValidators();
  quit(now, *hopeless, std::move(error));
  settle(now);
}

void Machine::finish(Seq seq, RoundError error) {
  open_.erase(seq);
  starting_.erase(seq);
  effects_.emplace_back(effect::Finish{seq, std::move(error)});
}

void Machine::quit(Time now, Seq seq, RoundError why) {
  if (!open_.contains(seq)) return;
  changing(seq)->quitHere(effects_);
  toOthers(Quit{seq});
  finish(seq, std::move(why));
  onProgress(now);
}

Effects Machine::takeEffects() {
  if (effects_.empty()) forget();  // before, they name what would be forgotten
  return std::exchange(effects_, std::exchange(spare_effects_, {}));
}

void Machine::reuse(Effects&& performed) {
  performed.clear();
  spare_effects_ = std::move(performed);
}

void Machine::forget() {
  if (out()) return;  // others may still read results where this rank keeps them
  Seq open = oldestOpen();
  members_.in().forEach([&](Rank rank) {
    if (rank == members_.me() || PAPILIO_MUTANT(results_stay_while_wanted)) return;
    open = std::min(open, peers_[rank.value].open);
  });
  all_open_ = std::max(all_open_, open);
  if (rounds_.empty() || rounds_.begin()->first.first >= all_open_) return;
  const auto before = [&](const auto& entry) { return entry.first < all_open_; };
  while (!rounds_.empty() && rounds_.begin()->first.first < all_open_) {
    const auto [seq, schema] = rounds_.begin()->first;
    effects_.emplace_back(effect::Forget{seq, schema});
    rounds_.erase(rounds_.begin());
  }
  std::erase_if(entered_, before);
  std::erase_if(quitters_, before);
}

// Data messages.

namespace {

// Something came whole. Beyond the limit a message was not asked for again, and is missing for
// good.
void forgive(std::uint32_t& damaged, std::uint32_t limit) {
  if (damaged <= limit) damaged = 0;
}

}  // namespace

bool Machine::wants(Rank from, const Contribution& contribution) const {
  if (contribution.result ? members_.isMiner(from) : !contribution.data) return false;
  if (!members_.in().contains(from) || contribution.seq < all_open_) return false;
  if (contribution.seq.value > newest_.value + kFar) return false;
  const Round* round = find(contribution.seq, contribution.shape);
  return round == nullptr || round->wants(from, contribution);
}

void Machine::hear(Time now, Rank from, const Contribution& contribution) {
  if (out()) return;
  if (!members_.in().contains(from)) return tellOut(from, from);  // it does not know
  Peer& peer = peers_[from.value];
  peer.came = peer.heard = now;
  if (contribution.result)
    forgive(peer.damaged, kDamaged);  // data may prove damaged when it is summed
  if (contribution.seq < all_open_ || contribution.seq.value > newest_.value + kFar) return;
  (contribution.leg == Leg::from_relay ? members_.relays().hostOf(from) : only(from))
      .forEach([&](Rank rank) {
        peers_[rank.value].open = std::max(peers_[rank.value].open, contribution.open);
      });
  Round& round = roundOf(contribution.seq, contribution.shape);
  if (contribution.chunk.value >= round.layout().chunkLimit()) return;
  if (contribution.seq == oldestOpen()) onProgress(now);
  round.hear(from, contribution, effects_);
  // It is in a round of this rank with another shape: no use in waiting.
  if (!round.entered() && mine(contribution.seq) != nullptr) appeal_at_ = std::min(appeal_at_, now);
  settle(now);
}

bool Machine::wants(Rank from, const Result& result) const {
  // It may have ended without its result.
  if (!open_.contains(result.seq) && !PAPILIO_MUTANT(evicted_ranks_take_no_result)) return false;
  const Round* round = mine(result.seq);
  return round->has(result.chunk) && round->wants(from, result);
}

void Machine::take(Time now, Rank from, const Result& result) {
  peers_[from.value].came = peers_[from.value].heard = now;
  if (!wants(from, result)) return;
  forgive(peers_[from.value].damaged, kDamaged);
  if (result.seq == oldestOpen()) onProgress(now);
  changing(result.seq)->take(result, effects_);
  settle(now);
  if (members_.isMiner(from)) return;
  all_open_ = std::max(all_open_, std::min(result.open, oldestOpen()));
}

std::uint64_t Machine::keptBytes() const {
  std::uint64_t out = 0;
  for (const auto& [key, round] : rounds_) out += round.keptBytes();
  return out;
}

void Machine::onDamaged(Rank from, Seq seq, ChunkIndex chunk, const RoundShape& shape) {
  if (++peers_[from.value].damaged <= kDamaged) return to(from, Want{seq, chunk, shape});
  appeal_at_ = Time{};
}

void Machine::on(Time, Rank from, const Want& again) {
  const auto it = rounds_.find({again.seq, schemaOf(again.shape, settings_.group, settings_.view)});
  if (it != rounds_.end() && it->second.has(again.chunk)) {
    again.direct ? it->second.bypass(again.chunk, effects_)
                 : it->second.again(from, again.chunk, effects_);
  }
}

void Machine::reopen(Seq seq, ChunkIndex chunk, const ContributorSet& damaged) {
  Round* round = changing(seq);
  if (round == nullptr) return;
  round->reopen(chunk, damaged);
  damaged.forEach([&](Rank rank) { this->onDamaged(rank, seq, chunkOf(chunk), round->shape()); });
}

void Machine::onReduced(Time now, Seq seq, ChunkIndex chunk, const Made& made) {
  Round* round = changing(seq);
  if (round == nullptr) return;
  made.from.forEach([&](Rank rank) { forgive(peers_[rank.value].damaged, kDamaged); });
  round->onReduced(chunk, made, effects_);
  settle(now);
}

Contribution Machine::contribution(Seq seq, ChunkIndex chunk) const {
  Contribution out = mine(seq)->contribution(chunk);
  out.open = oldestOpen();
  if (out.leg != Leg::from_relay) return out;
  // The reducer hears from the other ranks of this host only through this message.
  const ContributorSet host = members_.relays().hostOf(members_.me()) & members_.in();
  (host - only(members_.me())).forEach([&](Rank rank) {
    out.open = std::min(out.open, peers_[rank.value].open);
  });
  return out;
}

Result Machine::result(Seq seq, ChunkIndex chunk) const {
  return {seq, chunk, mine(seq)->made(chunk), all_open_};
}

// Who is in.

void Machine::toOthers(const ControlBody& body) {
  members_.in().forEach([&](Rank rank) {
    if (rank != members_.me()) to(rank, body);
  });
}

void Machine::onGone(Time now, Rank rank, Reason why) {
  remove(now, {only(rank), why});
  if (ask_at_ != kNever && !out()) ask(now);  // some may wait to hear it
}

// The ended rank may have evicted this one together with others, so the live ranks are polled
// first.
void Machine::onEnded(Time now, Rank rank) {
  if (out() || !members_.in().contains(rank)) return;
  if (PAPILIO_MUTANT(last_messages_are_asked_for)) return onGone(now, rank, Reason::dead);
  peers_[rank.value].reach = Reach::ended;
  ask_at_ == kNever ? appeal(now) : ask(now);
}

void Machine::onLost(Time now, Rank rank) {
  peers_[rank.value].reach = std::max(peers_[rank.value].reach, Reach::lost);
  if (members_.in().contains(rank)) appeal_at_ = now;
}

void Machine::remove(Time now, const Out& news) {
  const ContributorSet ranks = news.ranks & members_.in();
  const bool gone = news.why == Reason::dead || news.why == Reason::left;
  for (Peer& peer : peers_) peer.unknown = gone ? peer.unknown - news.ranks : peer.unknown | ranks;
  if (ranks.empty()) return;
  ranks.forEach([&](Rank rank) { members_.remove(rank, news.why); });
  effects_.emplace_back(effect::Lost{ranks, news.why});
  if (out()) return fail(news);
  for (auto& [key, round] : rounds_) round.shrink(effects_);
  onProgress(now);
  alone_since_ = kNever;
  // Who waited for them is not to blame for that.
  if (!PAPILIO_MUTANT(who_waited_is_not_slow)) looked_in_ = Seq{};
  settle(now);
}

// This rank is evicted, so nothing that it waits for will arrive.
void Machine::fail(const Out& news) {
  why_out_ = news;
  const auto open = open_;
  for (const Seq seq : open) finish(seq, whyOut(&mine(seq)->shape()));
  ask_at_ = kNever;
}

RoundError Machine::whyOut(const RoundShape* shape) const {
  const Out& news = *why_out_;
  // Whom the others are with; where half is against half, all others.
  ContributorSet others = news.against ? news.ranks : members_.in();
  others.erase(settings_.me);
  RoundError out{ErrorKind::evicted, others, news.why};
  const std::string remedy = settings_.returned.contains(settings_.me) ? kAfterReturn : "";
  if (news.instead && shape != nullptr) {
    const RoundShape& mine = *shape;
    const bool halves = news.against.has_value();
    const RoundShape& theirs = halves && *news.instead == mine ? *news.against : *news.instead;
    out.kind = ErrorKind::schema_mismatch;
    out.mine = describe(mine);
    out.theirs = describe(theirs);
    out.text = (halves ? "half of the members have " : "most members have ") + out.theirs +
               ", this rank has " + out.mine + "; " + remedy + usualCause(mine, theirs);
  } else if (news.why == Reason::slow) {
    out.text = "this rank was evicted because it was late; see patience and busy_timeout";
  } else if (news.why == Reason::diverged) {
    out.text =
        "this miner was evicted because a validator failed after it had sent a result to "
        "this rank, but to no other validator; papilio.attach() recovers from that";
  } else if (news.why == Reason::blacklisted) {
    out.text = "a validator has evicted this rank; the validators' logs say why";
  } else if (news.why == Reason::unreachable && members_.isMiner(settings_.me)) {
    out.text =
        "this miner has lost contact with a validator, or was stopped; check its network, "
        "and that the job's validators are running";
  } else if (news.why == Reason::corrupt) {
    out.text =
        "this rank was evicted because its data repeatedly failed checksums; test the memory and "
        "the network card of its host";
  } else if (news.why == Reason::schema) {
    out.text = "this rank's model or call differs from the majority's; " + remedy +
               "restart it with the right model";
  } else {
    out.text =
        "this rank was evicted because it did not respond within the straggler timeout (patience); "
        "its process was stopped or its network was down";
  }
  return out;
}

void Machine::control(Time now, Rank from, const ControlBody& body) {
  if (out()) return;
  peers_[from.value].heard = now;
  const bool news = std::holds_alternative<Out>(body);
  if (!members_.in().contains(from) && !news) return tellOut(from, from);  // it does not know
  if (members_.isMiner(from) && !PAPILIO_MUTANT(miners_are_not_believed)) {
    return controlFromMiner(now, from, body);
  }
  std::visit([&](const auto& message) { on(now, from, message); }, body);
}

void Machine::tellOut(Rank to, Rank rank) { this->to(to, Out{only(rank), members_.why(rank)}); }

void Machine::on(Time now, Rank from, const Quit& quit) {
  if (quit.seq < all_open_ || quit.seq.value > newest_.value + kFar) return;
  quitters_[quit.seq].insert(from);
  for (auto it = rounds_.lower_bound({quit.seq, SchemaHash{}});
       it != rounds_.end() && it->first.first == quit.seq; ++it) {
    it->second.quit(from, effects_);
  }
  settle(now);
}

void Machine::on(Time now, Rank from, const Out& news) {
  if (members_.why(from) == Reason::left)
    return;  // the former coordinator sent this after its goodbye
  if (!(news.ranks & members_.in()).empty()) {
    toOthers(news);
    remove(now, news);
  }
  peers_[from.value].unknown = peers_[from.value].unknown - news.ranks;
}

// This process did not run. It may have been evicted, and not have read that message yet.
void Machine::onPaused(Time now, Duration gap) {
  if (out() || gap < step() || PAPILIO_MUTANT(who_was_away_makes_nothing)) return;
  unsure_until_ = now + step();
  suspend(true);
  onProgress(now);
  for (Peer& peer : peers_) peer.reach = peer.lost() ? peer.reach : Reach::well;
  ask_at_ = alone_since_ = kNever;
  looked_in_ = Seq{};
}

void Machine::suspend(bool on) {
  for (auto& [key, round] : rounds_) round.suspend(on, effects_);
}

void Machine::tick(Time now) {
  if (out()) return;
  if (unsure_until_ != Time{} && now >= unsure_until_) {
    unsure_until_ = Time{};
    suspend(false);
    settle(now);
  }
  if (now >= votes_due_) {
    votes_due_ = kNever;
    expel(now, late_voters_, Reason::unreachable);
  }
  if (now >= ask_at_) {
    decide(now);
    if (ask_at_ != kNever && !out()) {
      asked_ = owed(now);
      about_ = asked_.about;
      ask(now);
    }
  }
  if (settings_.returns && !open_.empty() && now >= looked_at_ + step()) look(now);
  if (!out() && needsCoordinator() && now >= appeal_at_) appeal(now);
  sayWaits(now);
}

Time Machine::nextDeadline() const {
  if (out()) return kNever;
  Time next = std::min(ask_at_, votes_due_);
  if (unsure_until_ != Time{}) next = std::min(next, unsure_until_);
  if (needsCoordinator()) next = std::min(next, appeal_at_);
  if (settings_.returns && !open_.empty()) next = std::min(next, looked_at_ + step());
  if (!open_.empty() && !said_) next = std::min(next, moved_ + settings_.patience);
  return next;
}

}  // namespace papilio::fault::protocol
