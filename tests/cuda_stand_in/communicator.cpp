#include "communicator.hpp"

#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <cstring>
#include <set>
#include <system_error>
#include <thread>

#include "machine.hpp"

namespace stand_in {

// Begins the file, which is full of zeros at first.
struct Communicator::Header {
  static constexpr int kMostRanks = 16;
  std::atomic<int> gpus[kMostRanks];  // plus one
  std::atomic<std::int64_t> meetings[kMostRanks];
  std::atomic<bool> mail[kMostRanks][kMostRanks];
};

Communicator::Communicator(std::string path, int rank, int size, int gpu,
                           std::chrono::duration<double> start_time)
    : device(currentDevice()),
      path_(std::move(path)),
      rank_(rank),
      size_(size),
      earliest_start_(std::chrono::steady_clock::now() +
                      std::chrono::duration_cast<std::chrono::nanoseconds>(start_time)) {
  const std::size_t bytes = (1 + size + size * size) * kSlotBytes;
  const int file = open(path_.c_str(), O_RDWR | O_CREAT | O_CLOEXEC, 0600);
  if (file < 0 || ftruncate(file, static_cast<off_t>(bytes)) != 0)
    throw std::system_error(errno, std::generic_category(), path_);
  void* memory = mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
  close(file);
  header_ = static_cast<Header*>(memory);
  slots_ = static_cast<std::byte*>(memory) + kSlotBytes;
  header_->gpus[rank] = gpu + 1;
  if (allArrived()) unlink(path_.c_str());
}

bool Communicator::allArrived() const {
  return std::all_of(header_->gpus, header_->gpus + size_, [](int gpu) { return gpu != 0; });
}

bool Communicator::hasStarted() const {
  return allArrived() && std::chrono::steady_clock::now() >= earliest_start_;
}

bool Communicator::sharesGpu() const {
  return static_cast<int>(std::set<int>(header_->gpus, header_->gpus + size_).size()) < size_;
}

void Communicator::abort() {
  aborted_ = true;
  unlink(path_.c_str());
}

bool Communicator::await(const std::function<bool()>& condition) const {
  while (!condition()) {
    if (aborted_ || machine().error() != cudaSuccess) return false;
    std::this_thread::sleep_for(std::chrono::microseconds(100));
  }
  return true;
}

bool Communicator::meet() {
  const std::int64_t own = ++header_->meetings[rank_];
  return await([&] {
    return std::all_of(header_->meetings, header_->meetings + size_,
                       [&](std::int64_t theirs) { return theirs >= own; });
  });
}

bool Communicator::exchange(const std::byte* from, std::size_t bytes,
                            const std::function<void(std::size_t, std::size_t)>& take) {
  for (std::size_t offset = 0; offset < bytes; offset += kSlotBytes) {
    const std::size_t piece = std::min(kSlotBytes, bytes - offset);
    if (aborted_) return false;
    if (from != nullptr) std::memcpy(slots_ + rank_ * kSlotBytes, from + offset, piece);
    if (!meet()) return false;
    take(offset, piece);
    if (!meet()) return false;
  }
  return true;
}

bool Communicator::send(int to, const std::byte* data, std::size_t bytes) {
  auto& full = header_->mail[rank_][to];
  for (std::size_t offset = 0; offset < bytes; offset += kSlotBytes) {
    if (!await([&] { return !full; })) return false;
    std::memcpy(mailbox(rank_, to), data + offset, std::min(kSlotBytes, bytes - offset));
    full = true;
  }
  return true;
}

bool Communicator::receive(int from, std::byte* data, std::size_t bytes) {
  auto& full = header_->mail[from][rank_];
  for (std::size_t offset = 0; offset < bytes; offset += kSlotBytes) {
    if (!await([&] { return full.load(); })) return false;
    std::memcpy(data + offset, mailbox(from, rank_), std::min(kSlotBytes, bytes - offset));
    full = false;
  }
  return true;
}

}  // namespace stand_in
