#include "slices/tcp_route.hpp"

#include <pthread.h>
#include <sys/epoll.h>
#include <sys/socket.h>

#include <atomic>
#include <deque>
#include <mutex>
#include <string>
#include <thread>

#include "slices/wakeup.hpp"

namespace papilio::slices {

namespace {

// What the threads have to tell the route's user.
class Outcomes {
 public:
  void expect(std::uint32_t token) {
    const std::lock_guard lock(mutex_);
    ++unfinished_[token];
  }

  // The user has nothing to do before all transfers with that token have ended.
  void onEnded(std::uint32_t token) {
    const std::lock_guard lock(mutex_);
    tokens_.push_back(token);
    if (--unfinished_[token] != 0) return;
    unfinished_.erase(token);
    signal();
  }

  void onFailed(Rank peer) {
    const std::lock_guard lock(mutex_);
    failed_ = peer;
    signal();
  }

  void take(std::vector<std::uint32_t>& tokens) {
    const std::lock_guard lock(mutex_);
    if (std::exchange(signalled_, false)) wakeup_.clear();
    if (failed_) {
      throw std::runtime_error("the connection to rank " + std::to_string(failed_->value) +
                               " has ended");
    }
    tokens.insert(tokens.end(), tokens_.begin(), tokens_.end());
    tokens_.clear();
  }
  int descriptor() const { return wakeup_.descriptor(); }

  std::atomic<std::uint64_t> bytes{0};

 private:
  void signal() {
    if (!std::exchange(signalled_, true)) wakeup_.signal();
  }

  std::mutex mutex_;
  const Wakeup wakeup_;
  bool signalled_ = false;
  std::vector<std::uint32_t> tokens_;
  std::map<std::uint32_t, std::uint32_t> unfinished_;  // by token
  std::optional<Rank> failed_;
};

// Serves one direction of some connections.
class SocketThread {
 public:
  SocketThread(const Mesh& mesh, bool sends, std::optional<Channel> channel, Outcomes& outcomes)
      : sends_(sends), outcomes_(outcomes), events_(epoll_create1(EPOLL_CLOEXEC)) {
    watch(wakeup_.descriptor(), EPOLLIN, nullptr);
    for (const auto& [rank, sockets] : mesh.peers()) {
      for (const Channel served : {Channel::contributions, Channel::results}) {
        if (channel.value_or(served) != served) continue;
        Pipe& pipe = pipes_[{rank, served}];
        pipe.socket = sockets[static_cast<std::size_t>(served)].get();
        watch(pipe.socket, sends ? EPOLLOUT : EPOLLIN, &pipe);
      }
    }
    thread_ = std::thread([this] { main(); });
  }

  ~SocketThread() {
    stopping_ = true;
    wakeup_.signal();
    thread_.join();
  }

  void post(const Transfer& transfer) { unflushed_.push_back(transfer); }

  void flush() {
    if (unflushed_.empty()) return;
    {
      const std::lock_guard lock(mutex_);
      posted_.insert(posted_.end(), unflushed_.begin(), unflushed_.end());
    }
    unflushed_.clear();
    wakeup_.signal();
  }

 private:
  // A receiver is not woken for less than this, unless that completes a piece.
  static constexpr std::size_t kLowWater = 256 << 10;

  struct Pipe {
    int socket = -1;
    int low_water = 1;
    bool blocked = false;
    std::deque<Transfer> transfers;
  };

  void watch(int descriptor, std::uint32_t events, Pipe* pipe) {
    epoll_event event{events | EPOLLET, {.ptr = pipe}};
    if (epoll_ctl(events_.get(), EPOLL_CTL_ADD, descriptor, &event) != 0) {
      throw std::system_error(errno, std::generic_category(), "watching a connection");
    }
  }

  void main() {
    pthread_setname_np(pthread_self(), sends_ ? "papilio-gpu-tx" : "papilio-gpu-rx");
    std::array<epoll_event, 64> events;
    while (!stopping_) {
      const int count = epoll_wait(events_.get(), events.data(), events.size(), -1);
      for (int index = 0; index < count; ++index) {
        auto* pipe = static_cast<Pipe*>(events[static_cast<std::size_t>(index)].data.ptr);
        pipe != nullptr ? serve(*pipe) : takePosted();
      }
    }
  }

  // The wakeup is edge-triggered, so it need not be read.
  void takePosted() {
    taken_.clear();
    {
      const std::lock_guard lock(mutex_);
      taken_.swap(posted_);
    }
    for (const Transfer& transfer : taken_) {
      Pipe& pipe = pipes_.at({transfer.peer, transfer.channel});
      pipe.transfers.push_back(transfer);
      if (!pipe.blocked) serve(pipe);
    }
  }

  void serve(Pipe& pipe) {
    pipe.blocked = false;
    while (!pipe.transfers.empty() && !stopping_) {
      Transfer& transfer = pipe.transfers.front();
      std::span<std::byte>& memory = transfer.memory;
      const ssize_t moved = sends_ ? ::send(pipe.socket, memory.data(), memory.size(), MSG_NOSIGNAL)
                                   : ::recv(pipe.socket, memory.data(), memory.size(), 0);
      if (moved <= 0) {
        pipe.blocked = true;
        if (moved == 0 || errno != EAGAIN) return outcomes_.onFailed(transfer.peer);
        if (!sends_) awaitBytes(pipe, memory.size());
        return;
      }
      outcomes_.bytes.fetch_add(static_cast<std::uint64_t>(moved), std::memory_order_relaxed);
      memory = memory.subspan(static_cast<std::size_t>(moved));
      if (!memory.empty()) continue;
      outcomes_.onEnded(transfer.token);
      pipe.transfers.pop_front();
    }
  }

  static void awaitBytes(Pipe& pipe, std::size_t missing) {
    const int wanted = static_cast<int>(std::min(missing, kLowWater));
    if (std::exchange(pipe.low_water, wanted) == wanted) return;
    setsockopt(pipe.socket, SOL_SOCKET, SO_RCVLOWAT, &wanted, sizeof wanted);
  }

  const bool sends_;
  Outcomes& outcomes_;
  const Wakeup wakeup_;
  const Descriptor events_;
  std::map<std::pair<Rank, Channel>, Pipe> pipes_;
  std::vector<Transfer> unflushed_;  // belongs to the route's user
  std::mutex mutex_;
  std::vector<Transfer> posted_;  // guarded by mutex_
  std::vector<Transfer> taken_;
  std::atomic<bool> stopping_{false};
  std::thread thread_;
};

class TcpRoute final : public Route {
 public:
  TcpRoute(const Mesh& mesh, bool thread_per_channel) {
    for (const bool sends : {false, true}) {
      if (!thread_per_channel) {
        threads_.emplace_back(mesh, sends, std::nullopt, outcomes_);
        continue;
      }
      threads_.emplace_back(mesh, sends, Channel::contributions, outcomes_);
      threads_.emplace_back(mesh, sends, Channel::results, outcomes_);
    }
  }

  Place place() const override { return Place::pinned; }
  void send(const Lease& slab, const Transfer& transfer) override { post(slab, transfer, true); }
  void receive(const Lease& slab, const Transfer& transfer) override {
    post(slab, transfer, false);
  }

  void poll(std::vector<std::uint32_t>& ended) override {
    for (SocketThread& thread : threads_) thread.flush();
    const std::size_t before = ended.size();
    outcomes_.take(ended);
    open_ -= ended.size() - before;
    if (open_ == 0) slab_.reset();
  }

  int arm() override { return outcomes_.descriptor(); }
  std::uint64_t progress() const override {
    return outcomes_.bytes.load(std::memory_order_relaxed);
  }

 private:
  void post(const Lease& slab, const Transfer& transfer, bool sends) {
    if (open_++ == 0) slab_ = slab;
    outcomes_.expect(transfer.token);
    const std::size_t per_direction = threads_.size() / 2;
    const auto channel = static_cast<std::size_t>(transfer.channel);
    threads_[(sends ? per_direction : 0) + channel % per_direction].post(transfer);
  }

  Lease slab_;  // outlives the threads
  std::size_t open_ = 0;
  Outcomes outcomes_;
  std::deque<SocketThread> threads_;
};

}  // namespace

std::unique_ptr<Route> makeTcpRoute(const Mesh& mesh, bool thread_per_channel) {
  return std::make_unique<TcpRoute>(mesh, thread_per_channel);
}

}  // namespace papilio::slices
