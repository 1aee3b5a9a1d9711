#include "bare/lanes.hpp"

#include <sched.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <unistd.h>

#include <array>
#include <atomic>
#include <cerrno>
#include <cstring>
#include <system_error>

#include "engine/memory/staged_copy.hpp"
#include "engine/memory/stream_copy.hpp"

namespace papilio::bare {

namespace {

struct alignas(4096) Slot {
  std::array<std::byte, Lane::kSlot> bytes;
};

[[noreturn]] void fail(const char* what, int error = errno) {
  throw std::system_error(error, std::generic_category(), what);
}

// Two banks of slots take turns: one is written while the slowest still reads the other.
class MemoryLane final : public Lane {
 public:
  MemoryLane(int rank, int size, int file)
      : rank_(rank), size_(size), copy_(engine::ranksPerProcessor(size)), came_(size) {
    if (ftruncate(file, static_cast<off_t>(mapped())) != 0) fail("ftruncate");
    void* memory = mmap(nullptr, mapped(), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (memory == MAP_FAILED) fail("mmap");
    signs_ = static_cast<Sign*>(memory);
  }
  ~MemoryLane() override { munmap(signs_, mapped()); }

  void put(int to, std::span<const std::byte> bytes) override {
    copy_.copy(slot(rank_, to), bytes);
  }

  std::span<const std::byte*> exchange(std::size_t, bool same_for_all,
                                       std::optional<std::size_t>) override {
    signs_[rank_].processor.store(sched_getcpu(), std::memory_order_relaxed);
    signs_[rank_].steps.store(steps_ + 1, std::memory_order_release);
    for (int from = 0; from < size_; ++from) {
      for (unsigned looks = 1; signs_[from].steps <= steps_; ++looks) {
        if (crowded() || looks % 1024 == 0) sched_yield();
      }
      came_[from] = slot(from, same_for_all ? from : rank_);
    }
    ++steps_;
    return came_;
  }

 private:
  struct alignas(Slot) Sign {
    std::atomic<std::uint64_t> steps;
    std::atomic<int> processor;
  };

  std::size_t mapped() const { return size_ * (sizeof(Sign) + sizeof(Slot) * 2 * size_); }
  std::byte* slot(int from, int to) const {
    return reinterpret_cast<Slot*>(signs_ + size_)[(steps_ % 2 * size_ + from) * size_ + to]
        .bytes.data();
  }
  bool crowded() const {
    for (int other = 0; other < size_; ++other) {
      if (other != rank_ && signs_[other].processor == sched_getcpu()) return true;
    }
    return false;
  }

  int rank_;
  int size_;
  Sign* signs_;
  std::uint64_t steps_ = 0;
  engine::StagedCopy copy_;  // through the caches or past them, whichever is faster here
  std::vector<const std::byte*> came_;
};

// The kernel takes what is sent from where it lies.
class SocketLane final : public Lane {
 public:
  SocketLane(int rank, std::vector<int> sockets) : rank_(rank), sockets_(std::move(sockets)) {}
  ~SocketLane() override {
    for (const int socket : sockets_) close(socket);
  }

  void put(int to, std::span<const std::byte> bytes) override { out_[to] = bytes.data(); }

  std::span<const std::byte*> exchange(std::size_t bytes, bool same_for_all,
                                       std::optional<std::size_t> sender) override {
    std::vector<std::size_t> sent(sockets_.size()), got(sockets_.size());
    std::size_t left = 0;
    for (std::size_t r = 0; r < sockets_.size(); ++r) {
      if (sender.value_or(rank_) != rank_) sent[r] = bytes;
      if (sender.value_or(r) != r) got[r] = bytes;
      if (r != rank_) left += 2 * bytes - sent[r] - got[r];
    }
    while (left != 0) {
      const std::size_t before = left;
      for (std::size_t r = 0; r < sockets_.size(); ++r) {
        if (r == rank_) continue;
        left -= move(::send, sockets_[r], out_[same_for_all ? rank_ : r], bytes, sent[r]);
        left -= move(::recv, sockets_[r], in_[r].bytes.data(), bytes, got[r]);
        came_[r] = in_[r].bytes.data();
      }
      if (left == before) sched_yield();
    }
    return came_;
  }

 private:
  static std::size_t move(auto call, int socket, auto* data, std::size_t bytes, std::size_t& done) {
    if (done == bytes) return 0;
    const ssize_t moved = call(socket, data + done, bytes - done, MSG_DONTWAIT | MSG_NOSIGNAL);
    if (moved < 0 && errno == EAGAIN) return 0;
    if (moved <= 0) fail("the connection to a rank", moved == 0 ? ECONNRESET : errno);
    done += moved;
    return moved;
  }

  std::size_t rank_;
  std::vector<int> sockets_;
  std::vector<Slot> in_{sockets_.size()};
  std::vector<const std::byte*> out_{sockets_.size()};
  std::vector<const std::byte*> came_{sockets_.size()};
};

}  // namespace

std::unique_ptr<Lane> overMemory(int rank, int size, int file) {
  return std::make_unique<MemoryLane>(rank, size, file);
}

std::unique_ptr<Lane> overSockets(int rank, std::vector<int> by_rank) {
  return std::make_unique<SocketLane>(rank, std::move(by_rank));
}

}  // namespace papilio::bare
