// An NCCL communicator, as a file that its ranks have mapped. Like NCCL's kernels, its functions
// wait for a dead peer until the communicator is aborted, and then return false.
#pragma once

#include <atomic>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <string>

namespace stand_in {

class Communicator {
 public:
  static constexpr std::size_t kSlotBytes = 2 << 20;

  // The start lasts until all ranks have arrived, and at least for `start_time`.
  Communicator(std::string path, int rank, int size, int gpu,
               std::chrono::duration<double> start_time);

  int rank() const { return rank_; }
  int size() const { return size_; }
  bool hasStarted() const;
  bool awaitStart() const;
  bool sharesGpu() const;
  void abort();
  void awaitAbort() const;
  // The kernels of a communicator run in the order of these calls, whatever their streams.
  std::function<void()> inLaunchOrder(std::function<void()> kernel);

  // Each rank fills outgoing() and calls publish(), which waits for all ranks. It may then read
  // every slot() until it calls publish() again. Two sets of slots alternate, so that nobody has to
  // wait for the readers.
  std::byte* outgoing() const { return slotOf(rank_, round_ + 1); }
  bool publish();
  const std::byte* slot(int rank) const { return slotOf(rank, round_); }

  bool send(int to, const std::byte* data, std::size_t bytes);
  bool receive(int from, std::byte* data, std::size_t bytes);

  std::atomic<int> error{0};  // an ncclResult_t
  const int device;
  bool is_blocking = true;
  std::atomic<int> launching{0};  // calls that another thread has yet to launch
  std::atomic<int> queued{0};     // kernels that have not ended
  // The real library would have freed the object. This one stays, so that a use can be counted.
  std::atomic<bool> freed{false};

 private:
  using Futex = std::atomic<std::uint32_t>;
  struct Header;
  bool allArrived() const;
  // Sleeps until the condition holds. Whoever makes it true changes `futex` and wakes its waiters.
  bool await(const Futex& futex, const std::function<bool()>& condition) const;
  std::byte* slotOf(int rank, std::int64_t round) const {
    return slots_ + (round % 2 * size_ + rank) * kSlotBytes;
  }
  std::byte* mailbox(int from, int to) const {
    return slots_ + ((2 + from) * size_ + to) * kSlotBytes;
  }

  const std::string path_;
  const int rank_;
  const int size_;
  const std::chrono::steady_clock::time_point earliest_start_;
  Header* header_;
  std::byte* slots_;
  std::int64_t round_ = 0;  // the number of calls of publish()
  Futex aborted_{0};
  std::atomic<std::uint32_t> launched_{0};
  Futex finished_{0};
};

}  // namespace stand_in
