#include "slices/network.hpp"

#include <sys/prctl.h>

#include <algorithm>
#include <atomic>
#include <bit>
#include <condition_variable>
#include <deque>
#include <mutex>

#include "slices/background.hpp"
#include "slices/self_test.hpp"
#include "slices/tcp_route.hpp"
#include "slices/waiting.hpp"
#include "slices/wakeup.hpp"

namespace papilio::slices {

using fault::GpuRoute;

class Network::Worker {
 public:
  explicit Worker(Config config) : config_(std::move(config)) {}

  const Plan& plan() const { return config_.plan; }
  std::uint64_t progress() const { return progress_; }
  std::shared_ptr<const Wakeup> wakeup() const { return wakeup_; }
  std::future<Tests> started() { return started_.get_future(); }

  std::future<Outcome> post(Batch batch) {
    const std::lock_guard lock(mutex_);
    posted_.emplace_back(std::move(batch), std::promise<Outcome>());
    auto outcome = posted_.back().second.get_future();
    if (ended_) posted_.clear();  // breaks the promise
    has_posted_ = true;
    is_idle_ ? changed_.notify_one() : wakeup_->signal();
    return outcome;
  }

  void cancel(const std::string& why) {
    const std::lock_guard lock(mutex_);
    if (!cancelled_.exchange(true)) why_cancelled_ = why;
    changed_.notify_one();
    wakeup_->signal();
  }

  void main() {
    prctl(PR_SET_TIMERSLACK, 1000);  // the default of 50 us would triple the shortest pause
    try {
      started_.set_value(start());
    } catch (const std::exception&) {
      started_.set_exception(std::current_exception());
      return end();
    }
    try {
      while (awaitJob()) drive();
    } catch (const std::exception&) {
      giveUp(std::current_exception());
    }
    end();
  }

 private:
  using Job = std::pair<Batch, std::promise<Outcome>>;

  // Returns false if the network has been cancelled instead.
  bool awaitJob() {
    const auto is_wanted = [&] { return !posted_.empty() || cancelled_; };
    const auto idle_since = Clock::now();
    std::unique_lock lock(mutex_);
    is_idle_ = true;
    while (!is_wanted()) {
      lock.unlock();
      const bool must_poll = serveIdleRoutes();
      lock.lock();
      if (!must_poll) changed_.wait(lock, is_wanted);
      changed_.wait_for(lock, pauseAfter(Clock::now() - idle_since + 2ms), is_wanted);
    }
    is_idle_ = false;
    return !posted_.empty();
  }

  // UCX can report a send as ended while its last bytes still wait for the next poll. Returns false
  // if there is no such route.
  bool serveIdleRoutes() {
    bool any = false;
    for (const GpuRoute kind : {GpuRoute::direct, GpuRoute::rdma}) {
      if (!routes_[indexOf(kind)]) continue;
      any = true;
      try {
        std::vector<std::uint32_t> none;
        routes_[indexOf(kind)]->poll(none);
      } catch (
          const std::runtime_error&) {  // NOLINT(bugprone-empty-catch): its next use throws too
      }
    }
    return any;
  }

  // UCX and CUDA are closed on the thread that has used them.
  void end() {
    if (mesh_) mesh_->quit();
    pipeline_.reset();
    routes_ = {};
    mesh_.reset();
    streams_ = {};
    const std::lock_guard lock(mutex_);
    ended_ = true;
    posted_.clear();
  }

  void requireUncancelled() {
    if (!cancelled_) return;
    const std::lock_guard lock(mutex_);
    throw std::runtime_error(why_cancelled_);
  }

  Interrupt within(Duration limit, const char* what) {
    return [this, limit, what, deadline = Clock::now() + limit] {
      requireUncancelled();
      serveIdleRoutes();
      if (Clock::now() < deadline) return;
      throw std::runtime_error(std::string(what) + " did not end within " + milliseconds(limit));
    };
  }

  // Opening a card or registering a slab can take seconds, and nothing waits for the start.
  Duration testLimit() const { return std::max<Duration>(config_.patience, 15s); }
  Interrupt whileConnecting() { return within(3 * testLimit(), "the start of its connections"); }

  Tests start() {
    config_.device.attachThread();
    mesh_.emplace(config_.plan, config_.open_socket, whileConnecting());
    for (auto& stream : streams_) stream = config_.device.newStream();
    pipeline_.emplace(
        Pipeline::Streams{*streams_[0], *streams_[1], {streams_[2].get(), streams_[3].get()}},
        *mesh_);
    Tests tests;
    const std::map<Rank, Rail> rails = agreeOnRails();
    for (const GpuRoute route : {GpuRoute::direct, GpuRoute::rdma}) {
      if ((config_.routes & bitOf(route)) != 0) tests[indexOf(route)] = tryAddressed(route, rails);
    }
    // A peer may still be waiting for a route that has failed.
    mesh_->swap([](Rank) { return Mesh::Bytes{}; }, whileConnecting());
    constexpr std::uint32_t kFewRanks = 2;  // their slices are large, and cores are left
    routes_[indexOf(GpuRoute::tcp)] = makeTcpRoute(*mesh_, config_.plan.nodeSize() <= kFewRanks);
    tests[indexOf(GpuRoute::tcp)] = test(*routes_[indexOf(GpuRoute::tcp)]);
    return tests;
  }

  Tested test(Route& route) {
    const bool measures = std::popcount(config_.routes) > 1 || config_.competes;
    const Interrupt interrupt = within(testLimit(), "its self-test");
    return {true, testRoute(config_.plan, config_.device, route, measures, interrupt), ""};
  }

  std::map<Rank, Rail> agreeOnRails() {
    const auto own = [&](Rank) { return Mesh::Bytes{std::byte{config_.rail}}; };
    std::map<Rank, Rail> common;
    for (const auto& [peer, rail] : mesh_->swap(own, whileConnecting())) {
      if (rail.size() != sizeof(Rail)) {
        throw std::runtime_error("rank " + std::to_string(peer.value) + " has named no rail");
      }
      common[peer] = commonRail(config_.plan, config_.rail, peer, static_cast<Rail>(rail.front()));
    }
    return common;
  }

  Tested tryAddressed(GpuRoute kind, const std::map<Rank, Rail>& rails) {
    std::unique_ptr<RailRoutes> route;
    Tested tested;
    const auto noting = [&](const auto& step) {
      try {
        step();
      } catch (const std::runtime_error& error) {
        tested.problem = error.what();
      }
    };
    const auto open = [&, socket = mesh_->peers().begin()->second[0].get()](Rail rail) {
      return config_.open_route(kind, rail, socket);
    };
    noting([&] { route = std::make_unique<RailRoutes>(rails, open); });
    const auto addresses =
        mesh_->swap([&](Rank peer) { return route ? route->to(peer).address() : Mesh::Bytes{}; },
                    whileConnecting());
    if (!route) return tested;
    noting([&] {
      for (const auto& [rank, address] : addresses) {
        if (address.empty()) {
          throw std::runtime_error("rank " + std::to_string(rank.value) + " could not open it");
        }
        route->to(rank).connect(rank, address);
      }
      tested = test(*route);
      routes_[indexOf(kind)] = std::move(route);
    });
    return tested;
  }

  void admitPosted() {
    if (!has_posted_.exchange(false)) return;
    const std::lock_guard lock(mutex_);
    for (auto& [batch, promise] : std::exchange(posted_, {})) {
      Route& route = *routes_.at(indexOf(batch.route));
      promises_.push_back(std::move(promise));
      pipeline_->add({Plan(std::move(batch.nodes), config_.plan.me()), std::move(batch.entries),
                      route, std::move(batch.slab), *batch.collectives});
    }
  }

  // Returns when no attempt is left.
  void drive() {
    std::uint64_t bytes = 0;
    auto moved = Clock::now();
    for (admitPosted(); !pipeline_->empty(); admitPosted()) {
      requireUncancelled();
      if (pipeline_->advance()) {
        moved = Clock::now();
        ++progress_;
        while (const auto outcome = pipeline_->takeFinished()) {
          promises_.front().set_value(*outcome);
          promises_.pop_front();
        }
        continue;
      }
      Route& route = pipeline_->route();
      if (const std::uint64_t now = route.progress(); std::exchange(bytes, now) != now) ++progress_;
      const int events = route.arm();
      if (events < 0) continue;
      // Other stripes keep the network busy meanwhile, so these pauses may grow three times as
      // fast.
      const Duration pause = pipeline_->waitsForStreams() ? pauseAfter(3 * (Clock::now() - moved))
                                                          : progressPeriod(config_.patience);
      const unsigned readable =
          awaitReadable({mesh_->events(), wakeup_->descriptor(), events}, pause);
      if ((readable & 1) != 0) mesh_->receive();
      if ((readable & 2) != 0) wakeup_->clear();
    }
  }

  void giveUp(std::exception_ptr error) {
    mesh_->quit();
    try {
      // A healthy sibling answers at once. The others must not wait long for this rank's ballot.
      const auto deadline = Clock::now() + config_.patience / 8;
      while (!pipeline_->empty() && !pipeline_->windDown() && Clock::now() < deadline) {
        if (awaitReadable({mesh_->events()}, kLongestSleep) != 0) mesh_->receive();
      }
      for (const auto& stream : streams_) drain(*stream);
    } catch (const std::exception&) {
      error = std::current_exception();
    }
    pipeline_.reset();
    for (std::promise<Outcome>& promise : promises_) promise.set_exception(error);
  }

  static std::size_t indexOf(GpuRoute route) { return static_cast<std::size_t>(route); }

  const Config config_;
  const std::shared_ptr<const Wakeup> wakeup_ = std::make_shared<Wakeup>();
  std::promise<Tests> started_;
  std::atomic<std::uint64_t> progress_{0};
  // Only the thread uses these.
  std::optional<Mesh> mesh_;
  std::array<std::unique_ptr<Route>, fault::kGpuRoutes> routes_;
  std::array<std::unique_ptr<Stream>, 4> streams_;
  std::optional<Pipeline> pipeline_;
  std::deque<std::promise<Outcome>> promises_;  // of the attempts in the pipeline

  std::mutex mutex_;
  std::condition_variable changed_;
  std::vector<Job> posted_;
  std::atomic<bool> has_posted_{false};
  bool is_idle_ = true;
  bool ended_ = false;
  std::atomic<bool> cancelled_{false};
  std::string why_cancelled_;
};

Network::Network(Config config)
    : worker_(std::make_shared<Worker>(std::move(config))), started_(worker_->started()) {
  runInBackground("papilio-slices", [worker = worker_] { worker->main(); });
}

Network::~Network() { cancel("the connections were closed"); }

const Plan& Network::plan() const { return worker_->plan(); }
std::future<Network::Outcome> Network::run(Batch batch) { return worker_->post(std::move(batch)); }
std::function<void()> Network::waker() const {
  return [wakeup = worker_->wakeup()] { wakeup->signal(); };
}
std::uint64_t Network::progress() const { return worker_->progress(); }
void Network::cancel(const std::string& why) { worker_->cancel(why); }

}  // namespace papilio::slices
