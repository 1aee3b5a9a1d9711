#include "process_group/membership/arrival.hpp"

#include <algorithm>
#include <future>
#include <thread>

#include "control/control_plane.hpp"
#include "fault/membership/rules.hpp"
#include "process_group/collectives/agreed_requests.hpp"
#include "process_group/work/work_ledger.hpp"

namespace papilio::pg {

namespace {

using Clock = std::chrono::steady_clock;
constexpr std::chrono::milliseconds kLeast{1};
// How often a wait for members asks who has ended.
constexpr std::chrono::milliseconds kLookForDeaths{50};

ContributorSet membersOf(const Rendezvous& view) {
  return ContributorSet::firstN(static_cast<std::uint32_t>(view.records.size())) - view.absent;
}

ContributorSet peersIn(engine::Group* group, std::initializer_list<fault::PeerState> states) {
  ContributorSet found;
  for (const auto& peer : group != nullptr ? group->peers() : std::vector<engine::PeerInfo>{}) {
    if (std::ranges::contains(states, peer.state)) found.insert(peer.rank);
  }
  return found;
}

// Have most of those come that go on from the present view? Who is lost does not count.
bool mostHaveCome(engine::Group& group, engine::Group* present, const Rendezvous& next) {
  using enum fault::PeerState;
  const auto all =
      membersOf(next) - next.fresh - minersOf(next) - peersIn(present, {dead, suspect, left});
  return fault::membership::viewCanStart(all, all - peersIn(&group, {joining}));
}

// The new view notices by itself which processes have ended or left.
void evictAgain(engine::Group& group, engine::Group* present, const Rendezvous& next) {
  using enum fault::PeerState;
  const auto remaining = membersOf(next) - peersIn(present, {dead, suspect});
  const auto evicted =
      fault::membership::evictedSinceAgreement(membersOf(next), next.fresh, remaining);
  (evicted & peersIn(&group, {joining})).forEach([&](Rank rank) { group.expel(rank); });
}

// Who of the members is known to have ended.
fault::RoundError lostMembers(engine::Group& group) {
  fault::RoundError error;
  for (const auto& peer : group.peers()) {
    if (peer.state != fault::PeerState::dead && peer.state != fault::PeerState::left) continue;
    error.kind = fault::ErrorKind::peer_failed;
    const bool left = peer.state == fault::PeerState::left;
    error.reason = left ? Reason::left : Reason::dead;
    error.ranks.insert(peer.rank);
    error.text = "its process has ended or left; reconfigure again, with a new uuid and without it";
  }
  if (!error) return error;
  // A member that was refused, for example for its version, has not ended.
  for (const auto& [rank, why] : group.waitReady(kLeast)) {
    if (error.ranks.contains(rank) && why != engine::kNotMet) {
      error.text = why + "; reconfigure again, with a new uuid";
    }
  }
  return error;
}

// Waits until all members are there or one of them never will be; who is missing at the end.
std::map<Rank, std::string> awaitMembers(engine::Group& group, Clock::time_point until,
                                         fault::RoundError& error) {
  while (true) {
    const auto slice = std::min(until, Clock::now() + kLookForDeaths);
    auto missing = group.waitReady(std::max<Clock::duration>(slice - Clock::now(), kLeast));
    error = lostMembers(group);
    // Who leaves while others are missing has waited for them until its own end of time.
    if (error.reason == Reason::left && !missing.empty()) {
      error.ranks.forEach([&](Rank rank) { missing.emplace(rank, "it has given up waiting"); });
      error = {};
      return missing;
    }
    // Back before the slice was over: complete, or somebody can not be met at all.
    const auto now = Clock::now();
    if (error || missing.empty() || now < slice || now >= until) return missing;
  }
}

// One byte from everybody to everybody. A member that came too late finds the others connected,
// although they have given up and are about to say so: only what each gives once it has met all
// shows that it is a member. A barrier is not enough, it goes on without a rank that leaves.
fault::RoundError confirm(engine::Group& group, Ring ring, Clock::time_point until) {
  const auto limit = std::max<Clock::duration>(until - Clock::now(), kLeast);
  const auto bytes = std::make_shared<std::vector<std::byte>>(ring.size + 1);
  const Buffer mine{bytes->data() + ring.size, 1};
  std::vector<Buffer> theirs;
  for (std::uint32_t r = 0; r < ring.size; ++r) theirs.push_back({bytes->data() + r, 1});
  RoundShape shape;
  shape.kind = OpKind::allgather;
  shape.dtype = DType::uint8;
  shape.numel = 1;
  auto request = strictAllgather(ring, shape, mine, theirs);
  std::promise<fault::RoundError> outcome;
  auto answer = outcome.get_future();
  group.submit(std::move(request), limit,
               [outcome = std::move(outcome), bytes](const engine::Completion& completion) mutable {
                 outcome.set_value(completion.error);
               });
  if (answer.wait_for(limit + WorkLedger::kMargin) == std::future_status::ready) {
    return answer.get();
  }
  fault::RoundError error;
  error.kind = fault::ErrorKind::deadline_exceeded;
  error.text = "the progress thread of this process does not answer";
  return error;
}

}  // namespace

void awaitView(engine::Group& group, engine::Group* present, const Rendezvous& next,
               Duration timeout) {
  const auto begin = Clock::now();
  while (!group.waitReady(kLookForDeaths).empty() && !mostHaveCome(group, present, next)) {
    if (group.aborted() || Clock::now() - begin >= timeout) break;
    std::this_thread::sleep_for(1ms);  // beside one that is unreachable, waitReady() does not wait
  }
  evictAgain(group, present, next);
  std::promise<void> met;
  const auto over = met.get_future();
  group.submit(agreedBarrier(), timeout,
               [met = std::move(met)](const engine::Completion&) mutable { met.set_value(); });
  over.wait();  // if it has failed, the next collective says why
}

fault::RoundError awaitAll(engine::Group& group, const Rendezvous& met, Ring ring,
                           Clock::time_point until, Millis timeout) {
  const auto began = until - timeout;
  fault::RoundError error;
  const auto missing = awaitMembers(group, until, error);
  if (!error && group.aborted()) {
    error.kind = fault::ErrorKind::aborted;
    error.text = "abort() was called";
  } else if (!error && !missing.empty()) {
    error.kind = fault::ErrorKind::deadline_exceeded;
    for (const auto& [peer, why] : missing) error.ranks.insert(peer);
    // The wait ends early if another member gives up or cannot be reached.
    const auto waited = std::min(timeout, std::chrono::duration_cast<Millis>(Clock::now() - began));
    error.text = "after " + std::to_string(waited.count()) +
                 " ms not all members were there: " + describeMissing(met, missing) +
                 "; reconfigure again, with a new uuid";
  }
  return error ? error : confirm(group, ring, until);
}

std::string describeMissing(const Rendezvous& met, const std::map<Rank, std::string>& missing) {
  std::string text;
  for (const auto& [peer, why] : missing) {
    text += (text.empty() ? "rank " : ", rank ") + std::to_string(peer.value) + " (" + why + ", " +
            control::placesIn(met.records[peer.value]) + ")";
  }
  return text;
}

}  // namespace papilio::pg
