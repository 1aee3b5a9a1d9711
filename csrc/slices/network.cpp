#include "slices/network.hpp"

#include <sys/prctl.h>

#include <algorithm>
#include <atomic>
#include <bit>
#include <condition_variable>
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
    job_.emplace(std::move(batch), std::promise<Outcome>());
    auto outcome = job_->second.get_future();
    if (ended_) job_.reset();  // breaks the promise
    changed_.notify_one();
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
    while (auto job = nextJob()) {
      try {
        const Outcome outcome = attempt(job->first);
        job->first.slab.reset();
        job->second.set_value(outcome);
      } catch (const std::exception&) {
        job->first.slab.reset();
        job->second.set_exception(std::current_exception());
        break;
      }
    }
    end();
  }

 private:
  using Job = std::pair<Batch, std::promise<Outcome>>;

  std::optional<Job> nextJob() {
    const auto is_wanted = [&] { return job_ || cancelled_; };
    const auto idle_since = Clock::now();
    while (serveIdleRoutes()) {
      std::unique_lock lock(mutex_);
      if (changed_.wait_for(lock, pauseAfter(Clock::now() - idle_since + 2ms), is_wanted)) break;
    }
    std::unique_lock lock(mutex_);
    changed_.wait(lock, is_wanted);
    return std::exchange(job_, std::nullopt);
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
    routes_ = {};
    mesh_.reset();
    outgoing_.reset();
    incoming_.reset();
    const std::lock_guard lock(mutex_);
    ended_ = true;
    job_.reset();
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
    outgoing_ = config_.device.newStream();
    incoming_ = config_.device.newStream();
    Tests tests;
    for (const GpuRoute route : {GpuRoute::direct, GpuRoute::rdma}) {
      if ((config_.routes & bitOf(route)) != 0) tests[indexOf(route)] = tryAddressed(route);
    }
    mesh_->swap({}, whileConnecting());  // a peer may still be waiting for a route that has failed
    constexpr std::uint32_t kFewRanks = 2;  // their slices are large, and cores are left
    routes_[indexOf(GpuRoute::tcp)] = makeTcpRoute(*mesh_, config_.plan.nodeSize() <= kFewRanks);
    tests[indexOf(GpuRoute::tcp)] = test(*routes_[indexOf(GpuRoute::tcp)]);
    return tests;
  }

  Tested test(Route& route) {
    const bool measures = std::popcount(config_.routes) > 1;
    const Interrupt interrupt = within(testLimit(), "its self-test");
    return {true, testRoute(config_.plan, config_.device, route, measures, interrupt), ""};
  }

  Tested tryAddressed(GpuRoute kind) {
    std::unique_ptr<AddressedRoute> route;
    Tested tested;
    const auto noting = [&](const auto& step) {
      try {
        step();
      } catch (const std::runtime_error& error) {
        tested.problem = error.what();
      }
    };
    noting([&] { route = config_.open_route(kind, mesh_->peers().begin()->second[0].get()); });
    const auto addresses = mesh_->swap(route ? route->address() : Mesh::Bytes{}, whileConnecting());
    if (!route) return tested;
    noting([&] {
      for (const auto& [rank, address] : addresses) {
        if (address.empty()) {
          throw std::runtime_error("rank " + std::to_string(rank.value) + " could not open it");
        }
        route->connect(rank, address);
      }
      tested = test(*route);
      routes_[indexOf(kind)] = std::move(route);
    });
    return tested;
  }

  Outcome attempt(const Batch& batch) {
    const Plan plan(batch.nodes, config_.plan.me());
    Route& route = *routes_.at(indexOf(batch.route));
    Attempt attempt(plan, batch.entries, {*outgoing_, *incoming_, route, batch.slab},
                    *batch.collectives, *mesh_);
    try {
      drive(attempt, route);
    } catch (const std::exception&) {
      giveUp(attempt);
      throw;
    }
    return {*attempt.totals(), attempt.traffic()};
  }

  void drive(Attempt& attempt, Route& route) {
    std::uint64_t bytes = route.progress();
    for (auto moved = Clock::now(); !attempt.totals();) {
      requireUncancelled();
      if (attempt.advance()) {
        moved = Clock::now();
        ++progress_;
        continue;
      }
      if (const std::uint64_t now = route.progress(); std::exchange(bytes, now) != now) ++progress_;
      const int events = route.arm();
      if (events < 0) continue;
      // Other stripes keep the network busy meanwhile, so these pauses may grow three times as
      // fast.
      const Duration pause = attempt.waitsForStreams() ? pauseAfter(3 * (Clock::now() - moved))
                                                       : progressPeriod(config_.patience);
      const unsigned readable =
          awaitReadable({mesh_->events(), wakeup_->descriptor(), events}, pause);
      if ((readable & 1) != 0) mesh_->receive();
      if ((readable & 2) != 0) wakeup_->clear();
    }
  }

  void giveUp(Attempt& attempt) {
    mesh_->quit();
    // A healthy sibling answers at once. The others must not wait long for this rank's ballot.
    const auto deadline = Clock::now() + config_.patience / 8;
    while (!attempt.windDown() && Clock::now() < deadline) {
      if (awaitReadable({mesh_->events()}, kLongestSleep) != 0) mesh_->receive();
    }
    drain(*outgoing_);
    drain(*incoming_);
  }

  static std::size_t indexOf(GpuRoute route) { return static_cast<std::size_t>(route); }

  const Config config_;
  const std::shared_ptr<const Wakeup> wakeup_ = std::make_shared<Wakeup>();
  std::promise<Tests> started_;
  std::atomic<std::uint64_t> progress_{0};
  // Only the thread uses these.
  std::optional<Mesh> mesh_;
  std::array<std::unique_ptr<Route>, fault::kGpuRoutes> routes_;
  std::unique_ptr<Stream> outgoing_;
  std::unique_ptr<Stream> incoming_;

  std::mutex mutex_;
  std::condition_variable changed_;
  std::optional<Job> job_;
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
