#include "engine/group_handle.hpp"

#include <algorithm>
#include <type_traits>
#include <utility>

#include "core/hash.hpp"

namespace papilio::engine {

namespace {

constexpr Duration kLeaveLimit = 1500ms;  // for the progress thread to answer

}  // namespace

GroupHandle::GroupHandle(std::shared_ptr<EngineCore> engine, const GroupConfig& config,
                         std::shared_ptr<GroupShared> shared)
    : engine_(std::move(engine)),
      id_(config.id),
      timeout_(config.options.timeout),
      shared_(std::move(shared)),
      fast_path_(*engine_, config, shared_) {}

GroupHandle::~GroupHandle() {
  engine_->post([engine = engine_.get(), id = id_] { engine->groups().leave(id); });
}

std::map<Rank, std::string> GroupHandle::waitReady(Duration limit) {
  std::unique_lock lock(shared_->mutex);
  shared_->changed.wait_for(lock, limit, [&] {
    return shared_->not_ready.empty() || !shared_->refused.empty() || shared_->aborted ||
           shared_->left;
  });
  auto out = shared_->refused;  // says more than "no connection yet"
  out.insert(shared_->not_ready.begin(), shared_->not_ready.end());
  return out;
}

void GroupHandle::attempt(Attempt& sum) {
  if (!fast_path_.takes(sum.shape)) return;
  sum.turn = std::unique_lock(order_);
  sum.issued = Ticket::Clock::now();
  fast_path_.attempt(Seq{last_.value + 1}, sum);
  if (sum.done) ++last_.value;
}

template <class Request>
std::unique_lock<std::mutex> GroupHandle::turnFor(const Request& request) {
  if constexpr (requires { request.attempt; }) {
    if (request.attempt != nullptr) return std::move(request.attempt->turn);
  }
  return std::unique_lock(order_);
}

template <class Request>
Seq GroupHandle::enqueue(Seq& last, Request request, std::optional<Duration> timeout, DoneFn done) {
  Ticket ticket{{}, timeout.value_or(timeout_), Ticket::Clock::now(), std::move(done)};
  constexpr const char* kOver = "the group was aborted or destroyed";
  const bool urgent = !request.awaited;
  // An all-reduce goes on whenever it hears of them.
  if constexpr (!std::is_same_v<Request, AllreduceRequest>) engine_->askForEnds();
  auto lock = turnFor(request);
  const Seq seq = ticket.seq = Seq{++last.value};
  bool eligible = false;
  if constexpr (!std::is_same_v<Request, MessageRequest>) {
    const Attempt sum = fast_path_.attemptFor(ticket, request);
    if (sum.done || sum.failure != nullptr) {
      lock.unlock();  // the DoneFn may submit again
      AttemptOutcomes::finish(ticket, sum);
      return seq;
    }
    eligible = sum.eligible;
  }
  auto command = [engine = engine_.get(), shared = shared_, id = id_, ticket = std::move(ticket),
                  eligible, request = std::move(request)](const char* refusal = nullptr) mutable {
    GroupRuntime* group = refusal == nullptr ? engine->group(id) : nullptr;
    bool over = group == nullptr;
    if (!over) {
      std::lock_guard guard(shared->mutex);
      over = shared->aborted;
    }
    if (over) {
      ticket.fail(request.shape, fault::ErrorKind::aborted, refusal != nullptr ? refusal : kOver);
    } else if constexpr (std::is_same_v<Request, MessageRequest>) {
      group->messages().submit(std::move(ticket), request);
    } else {
      group->attempts().submit(std::move(ticket), std::move(request), eligible);
    }
  };
  const bool is_over = aborted();
  if (!is_over && engine_->post(std::move(command), urgent)) return seq;
  lock.unlock();
  // NOLINTNEXTLINE(bugprone-use-after-move): post() leaves what it refuses
  command(is_over ? kOver : "the engine was shut down");
  return seq;
}

Seq GroupHandle::submit(AllreduceRequest request, std::optional<Duration> timeout, DoneFn done) {
  return enqueue(last_, std::move(request), timeout, std::move(done));
}

Seq GroupHandle::submit(StrictRequest request, std::optional<Duration> timeout, DoneFn done) {
  return enqueue(last_, std::move(request), timeout, std::move(done));
}

Seq GroupHandle::submit(MessageRequest request, std::optional<Duration> timeout, DoneFn done) {
  return enqueue(last_message_, std::move(request), timeout, std::move(done));
}

void GroupHandle::withGroup(std::function<void(GroupRuntime&)> action) {
  engine_->post([engine = engine_.get(), id = id_, action = std::move(action)] {
    if (GroupRuntime* group = engine->group(id)) action(*group);
  });
}

void GroupHandle::drive(const std::function<bool()>& done, Duration limit) {
  engine_->drive(done, limit);
}

void GroupHandle::cancel(Seq seq, fault::ErrorKind kind, const std::string& text) {
  withGroup([=](GroupRuntime& group) { group.cancel(seq, kind, text); });
}

void GroupHandle::abort(const std::string& why) {
  {
    std::lock_guard lock(shared_->mutex);
    shared_->aborted = true;
    shared_->changed.notify_all();
  }
  engine_->post([engine = engine_.get(), id = id_, why] {
    if (GroupRuntime* group = engine->group(id)) group->abort(why);
    engine->groups().hurryLeaving(id);
  });
}

void GroupHandle::leave() {
  {
    std::lock_guard lock(shared_->mutex);
    if (shared_->left) return;
    shared_->aborted = true;
  }
  if (!engine_->post([engine = engine_.get(), id = id_] { engine->groups().leave(id); })) return;
  const auto left = [&] { return shared_->left; };
  std::unique_lock lock(shared_->mutex);
  // The others say when they have all that they need of this rank (fault/membership/departure.hpp).
  if (shared_->changed.wait_for(lock, std::max<Duration>(timeout_, kLeaveLimit), left)) return;
  lock.unlock();
  engine_->post([engine = engine_.get(), id = id_] { engine->groups().hurryLeaving(id); });
  lock.lock();
  shared_->changed.wait_for(lock, kLeaveLimit, left);
}

void GroupHandle::retire() {
  {
    std::lock_guard lock(shared_->mutex);
    if (std::exchange(shared_->aborted, true)) return;
  }
  engine_->post([engine = engine_.get(), id = id_] { engine->groups().leave(id, true); });
}

bool GroupHandle::aborted() const {
  std::lock_guard lock(shared_->mutex);
  return shared_->aborted || shared_->left;
}

Boundary GroupHandle::boundary() {
  Boundary ended{Boundary::Kind::ended, {}, {}};
  const auto step = ++shared_->boundaries;  // before the look at `asks`: see Views::tell()
  if (!shared_->asks) return {};
  std::promise<Boundary> answer;
  auto future = answer.get_future();
  const bool posted = engine_->post([this, engine = engine_.get(), id = id_, step,
                                     answer = std::move(answer), ended]() mutable {
    GroupRuntime* group = engine->group(id);
    // abort() ends only the wait that it finds.
    if (group == nullptr || aborted()) return answer.set_value(ended);
    group->views().onBoundary(step, [answer = std::move(answer)](const Boundary& boundary) mutable {
      answer.set_value(boundary);
    });
  });
  if (!posted) return ended;
  try {
    return future.get();  // the machine's clock ends it, or the end of the engine
  } catch (const std::future_error&) {
    return ended;
  }
}

bool GroupHandle::isAwaited() {
  std::lock_guard lock(order_);
  return shared_->asks || shared_->begun > last_.value;
}

void GroupHandle::setBusyLimit(Duration limit) {
  withGroup([limit](GroupRuntime& group) {
    group.collectives().tell<&fault::Machine::onBusyLimit>(limit);
  });
}

void GroupHandle::excuse(Duration length) {
  withGroup([length](GroupRuntime& group) {
    group.collectives().tell<&fault::Machine::onExcuse>(length);
  });
}

void GroupHandle::setPlan(Seq from, const LinkPlan& plan) {
  withGroup([from, plan](GroupRuntime& group) {
    group.collectives().tell<&fault::Machine::onPlan>(from, plan);
  });
}

std::future<Descriptor> GroupHandle::openSocket(Rank peer, std::uint64_t key) {
  std::promise<Descriptor> promise;
  auto future = promise.get_future();
  if (key == kTransportStream) return future;
  // Two processes can share several groups, which choose their keys independently.
  const std::uint64_t scoped_key = std::max(hashCombine(id_.value, key), kTransportStream + 1);
  engine_->post(
      [engine = engine_.get(), id = id_, peer, scoped_key, promise = std::move(promise)]() mutable {
        const GroupRuntime* group = engine->group(id);
        if (group == nullptr || peer.value >= group->config().size) return;
        engine->peers().openSocket(group->peerOf(peer), scoped_key, std::move(promise));
      });
  return future;
}

void GroupHandle::want(const std::vector<Party>& parties) {
  engine_->post(
      [engine = engine_.get(), id = id_, parties] { engine->groups().want(id, parties); });
}

template <class Answer>
Answer GroupHandle::ask(std::function<Answer(EngineCore&, GroupRuntime&)> question) {
  return engine_->ask<Answer>(
      [engine = engine_.get(), id = id_, question = std::move(question)] {
        GroupRuntime* group = engine->group(id);
        return group != nullptr ? question(*engine, *group) : Answer{};
      },
      {});
}

std::vector<PeerInfo> GroupHandle::peers() {
  return ask<std::vector<PeerInfo>>(
      [](EngineCore& engine, GroupRuntime& group) { return engine.peers().peersOf(group); });
}

std::vector<BlacklistInfo> GroupHandle::blacklist() {
  return ask<std::vector<BlacklistInfo>>(
      [](EngineCore&, GroupRuntime& group) { return group.blacklist(); });
}

// Both wait, so that the next collective already sees the change.
void GroupHandle::ban(Rank rank, const std::string& reason, std::optional<Duration> term) {
  ask<bool>([=](EngineCore&, GroupRuntime& group) {
    group.attempts().flush();
    group.collectives().tell<&fault::Machine::ban>(rank, term, reason);
    return true;
  });
}

void GroupHandle::unban(Rank rank) {
  ask<bool>([=](EngineCore&, GroupRuntime& group) {
    group.collectives().tell<&fault::Machine::unban>(rank);
    return true;
  });
}

void GroupHandle::expel(Rank rank) {
  ask<bool>([=](EngineCore&, GroupRuntime& group) {
    group.collectives().tell<&fault::Machine::expel>(rank);
    return true;
  });
}

std::vector<fault::Report> GroupHandle::reports(std::size_t last) {
  std::lock_guard lock(shared_->mutex);
  return shared_->reports.last(last);
}

std::optional<fault::Report> GroupHandle::report(Seq seq) {
  std::lock_guard lock(shared_->mutex);
  const fault::Report* found = shared_->reports.find(seq);
  return found == nullptr ? std::nullopt : std::optional(*found);
}

StatsMap GroupHandle::stats() {
  return ask<StatsMap>([](EngineCore&, GroupRuntime& group) { return group.stats(); });
}

}  // namespace papilio::engine
