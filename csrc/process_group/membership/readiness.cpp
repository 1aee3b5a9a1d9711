#include "process_group/membership/readiness.hpp"

#include <c10/util/Exception.h>

#include <algorithm>
#include <thread>
#include <utility>
#include <vector>

#include "control/control_plane.hpp"
#include "process_group/collectives/byte_messages.hpp"
#include "process_group/membership/failed_start.hpp"

namespace papilio::pg {

namespace {

constexpr std::chrono::milliseconds kLook{100};  // at what the others say, while not all is well
constexpr std::chrono::seconds kTellTime{2};     // for the others, to say what is wrong with them
constexpr std::int32_t kTag = -1;
constexpr const char* kWell = "well";
constexpr const char* kTimedOut = "the group's timeout has passed";

std::map<Rank, std::string> refusedIn(std::map<Rank, std::string> missing) {
  std::erase_if(missing, [](const auto& entry) { return entry.second == engine::kNotMet; });
  return missing;
}

}  // namespace

Readiness::Readiness(c10d::Store& store, const JobSecret& secret, const Rendezvous& met,
                     std::shared_ptr<engine::Group> group, Rank me, Millis limit)
    : store_(store),
      secret_(secret),
      met_(met),
      group_(std::move(group)),
      me_(me),
      until_(Clock::now() + limit) {}

void Readiness::await(const std::string& who) {
  if (met_.records.size() == 1) return;
  auto troubles = meetAll();
  if (troubles.empty() && !elsewhere_) troubles = exchangeData();
  auto mine = told(troubles);
  if (mine.empty() && !elsewhere_) mine = confirm();
  if (mine.empty() && !elsewhere_) return;
  // A connection may have broken after the steps above looked at it, and that is the real cause.
  if (const auto broken = refusedIn(group_->waitReady(Millis(1)));
      troubles.empty() && !broken.empty()) {
    mine = told(broken);
  }
  const auto wrong = shareCauses(mine);
  const auto is_about = [&](const char* what) { return wrong.contains(what); };
  std::string remedy;
  if (is_about(kTimedOut)) {
    remedy =
        "; check whether those ranks are stopped or their hosts overloaded, or raise the timeout "
        "of init_process_group()";
  } else if (!is_about("job secret") && !is_about("transport=")) {
    remedy =
        "; set PAPILIO_INTERFACE to a network that all hosts share, or, where ports are "
        "forwarded, PAPILIO_LISTEN and PAPILIO_ANNOUNCE; look for a firewall";
  }
  C10_THROW_ERROR(DistBackendError,
                  "papilio" + who + " the group failed to start on all ranks: " + wrong + remedy);
}

// Control connections to everybody who lives.
Readiness::Troubles Readiness::meetAll() {
  while (true) {
    const auto slice = std::min(until_, Clock::now() + kLook);
    auto missing = group_->waitReady(std::max<Clock::duration>(slice - Clock::now(), Millis(1)));
    if (missing.empty()) return {};
    auto refused = refusedIn(missing);
    if (!refused.empty()) return refused;
    if (group_->aborted()) return missing;
    if (Clock::now() >= until_) {
      for (auto& [rank, why] : missing) why += std::string(", and ") + kTimedOut;
      return missing;
    }
    if (pollElsewhere()) return {};
    ContributorSet awaited;
    for (const auto& [rank, why] : missing) awaited.insert(rank);
    reportWait("a connection to", awaited);
  }
}

// A byte from everybody to everybody: a firewall may let one port through and not the other. That
// ends in a socket error, so the wait needs no limit of its own, which an overloaded host would
// exceed.
Readiness::Troubles Readiness::exchangeData() {
  const auto size = static_cast<std::uint32_t>(met_.records.size());
  const auto left = std::chrono::duration_cast<Millis>(until_ - Clock::now()) + Millis(1);
  auto open = ContributorSet::firstN(size) - gone();
  open.erase(me_);
  if (open.empty()) return {};
  ByteMessages messages(group_, std::size_t{2} * size);
  open.forEach([&](Rank rank) {
    messages.receive(std::size_t{2} * rank.value, rank, kTag, left);
    messages.send(std::size_t{2} * rank.value + 1, rank, kTag, std::byte{1}, left);
  });
  Troubles out;
  while (!open.empty()) {
    const auto slice = Clock::now() + kLook;
    const auto all = open;
    all.forEach([&](Rank rank) {
      for (const auto i : {2 * rank.value, 2 * rank.value + 1}) {
        const auto error = messages.wait(i, slice);
        if (error.kind == fault::ErrorKind::deadline_exceeded && Clock::now() < until_) return;
        // Who gives up says why itself.
        const bool gave_up =
            error.kind == fault::ErrorKind::peer_failed && error.reason == Reason::none;
        if (error.kind == fault::ErrorKind::deadline_exceeded) {
          out[rank] = std::string("it has connected but sent no data, and ") + kTimedOut;
        } else if (error && !gave_up && error.reason != Reason::dead &&
                   error.reason != Reason::left) {
          const auto known = group_->waitReady(Millis(1));
          const auto why = known.find(rank);
          out[rank] = "it answers, but no data comes through: " +
                      (why != known.end() ? why->second : error.text);
        }
      }
      open.erase(rank);
    });
    if (!out.empty() || open.empty() || pollElsewhere()) return out;
    reportWait("the first data from", open);
  }
  return out;
}

void Readiness::reportWait(const char* what, const ContributorSet& ranks) {
  const auto waited = Clock::now() - began_;
  if (waited < next_report_) return;
  next_report_ = 2 * waited;
  TORCH_WARN("papilio: after ", waited / std::chrono::seconds(1), " s, rank ", me_.value,
             " still waits for ", what, " rank ", fault::listed(ranks),
             "; a rank may be stopped, or its host overloaded");
}

std::string Readiness::told(const Troubles& troubles) const {
  std::string text;
  for (const auto& [peer, why] : troubles) {
    text += (text.empty() ? "rank " : "; rank ") + std::to_string(me_.value) + " (" +
            placesOf(me_) + ") does not reach rank " + std::to_string(peer.value) + " (" +
            placesOf(peer) + "): " + why;
  }
  return text;
}

// Returns why this rank cannot start; empty if it can, or if another rank has reported a cause.
std::string Readiness::confirm() {
  const auto size = static_cast<std::uint32_t>(met_.records.size());
  const auto left = std::max(std::chrono::duration_cast<Millis>(until_ - Clock::now()), kLook);
  const auto others = ContributorSet::firstN(size) - only(me_);
  ByteMessages messages(group_, std::size_t{2} * size);
  others.forEach([&](Rank rank) {
    messages.receive(rank.value, rank, kTag, left);
    messages.send(size + rank.value, rank, kTag, std::byte{1}, left);
  });
  const auto outcome = [&](std::size_t i) {
    fault::RoundError error;
    do error = messages.wait(i, Clock::now() + kLook);
    while (error.kind == fault::ErrorKind::deadline_exceeded && Clock::now() < until_ &&
           !pollElsewhere());
    return error;
  };
  ContributorSet dead;
  for (const Rank rank : others.ranks()) {
    const auto error = outcome(rank.value);
    if (!error) {
      outcome(size + rank.value);  // leaving earlier would cancel this rank's own confirmation
    } else if (pollElsewhere()) {
      return {};
    } else if (error.reason == Reason::dead) {
      dead.insert(rank);
    } else {
      return "rank " + std::to_string(rank.value) + " did not confirm to rank " +
             std::to_string(me_.value) + " that it reaches the others" +
             (Clock::now() < until_ ? "" : std::string(", and ") + kTimedOut) + "; look at its log";
    }
  }
  // Without the store, ranks that ended because their start failed look like ranks that crashed.
  if (!store_gone_ || 2 * dead.count() < size) return {};
  return "the store and rank " + fault::listed(dead) +
         " ended during the start; look at their logs";
}

// Publishes this rank's cause, if it has one, and returns those of all ranks.
std::string Readiness::shareCauses(const std::string& mine) {
  put(key("verdict", me_), mine);
  if (!mine.empty()) put(met_.place + "/trouble", kWell);
  const auto all = ContributorSet::firstN(static_cast<std::uint32_t>(met_.records.size()));
  const auto until = Clock::now() + kTellTime;
  std::string causes;
  for (const Rank rank : all.ranks()) {
    while (!has(key("verdict", rank)) && !store_gone_ && Clock::now() < until &&
           !gone().contains(rank)) {
      std::this_thread::sleep_for(kLook / 10);
    }
    const std::string cause = rank == me_ ? mine : get(key("verdict", rank));
    if (!cause.empty()) causes += (causes.empty() ? "" : "; ") + cause;
  }
  awaitReaders(store_, met_.place, me_, all - gone());
  return causes.empty() ? "another rank has reported a failure; look at the others' logs" : causes;
}

std::string Readiness::get(const std::string& key) {
  try {
    return has(key) ? secret_.verify(key, store_.get_to_str(key)).value_or("") : "";
  } catch (const std::exception&) {
    store_gone_ = true;
    return {};
  }
}

void Readiness::put(const std::string& key, const std::string& value) {
  try {
    store_.set(key, secret_.sign(key, value));
  } catch (const std::exception&) {
    store_gone_ = true;
  }
}

bool Readiness::has(const std::string& key) {
  try {
    return !store_gone_ && store_.check({key});
  } catch (const std::exception&) {
    store_gone_ = true;
    return false;
  }
}

ContributorSet Readiness::gone() {
  ContributorSet out;
  for (const auto& peer : group_->peers()) {
    using State = fault::PeerState;
    if (peer.state == State::dead || peer.state == State::left) out.insert(peer.rank);
  }
  return out;
}

bool Readiness::pollElsewhere() {
  elsewhere_ = elsewhere_ || !get(met_.place + "/trouble").empty();
  return elsewhere_;
}

std::string Readiness::key(const char* what, Rank rank) const {
  return met_.place + "/" + what + "/" + std::to_string(rank.value);
}

std::string Readiness::placesOf(Rank rank) const {
  return control::placesIn(met_.records[rank.value]);
}

}  // namespace papilio::pg
