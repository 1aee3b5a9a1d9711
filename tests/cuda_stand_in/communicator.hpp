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
  static constexpr std::size_t kSlotBytes = 1 << 20;

  // The start lasts until all ranks have arrived, and at least for `start_time`.
  Communicator(std::string path, int rank, int size, int gpu,
               std::chrono::duration<double> start_time);

  int rank() const { return rank_; }
  int size() const { return size_; }
  bool hasStarted() const;
  bool sharesGpu() const;
  void abort();
  bool await(const std::function<bool()>& condition) const;

  // Passes `bytes` of each rank through the slots, in pieces. `take(offset, bytes)` reads the slots
  // of a piece. `from` may be null on a rank that gives nothing.
  bool exchange(const std::byte* from, std::size_t bytes,
                const std::function<void(std::size_t, std::size_t)>& take);
  const std::byte* slot(int rank) const { return slots_ + rank * kSlotBytes; }
  bool send(int to, const std::byte* data, std::size_t bytes);
  bool receive(int from, std::byte* data, std::size_t bytes);

  std::atomic<int> error{0};  // an ncclResult_t
  const int device;
  // The real library would have freed the object. This one stays, so that a use can be counted.
  std::atomic<bool> freed{false};
  std::atomic<std::int64_t> launched = 0;
  std::atomic<std::int64_t> finished = 0;

 private:
  struct Header;
  bool allArrived() const;
  bool meet();
  std::byte* mailbox(int from, int to) const {
    return slots_ + (size_ + from * size_ + to) * kSlotBytes;
  }

  const std::string path_;
  const int rank_;
  const int size_;
  const std::chrono::steady_clock::time_point earliest_start_;
  Header* header_;
  std::byte* slots_;
  std::atomic<bool> aborted_{false};
};

}  // namespace stand_in
