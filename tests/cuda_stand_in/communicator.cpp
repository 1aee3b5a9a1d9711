#include "communicator.hpp"

#include <fcntl.h>
#include <linux/futex.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <algorithm>
#include <climits>
#include <cstring>
#include <set>
#include <stdexcept>
#include <system_error>

#include "machine.hpp"

namespace stand_in {

namespace {

void wakeAll(const std::atomic<std::uint32_t>& futex) {
  syscall(SYS_futex, &futex, FUTEX_WAKE, INT_MAX);
}

}  // namespace

// Begins the file, which is full of zeros at first.
struct Communicator::Header {
  static constexpr int kMostRanks = 64;
  std::atomic<int> gpus[kMostRanks];  // plus one
  std::atomic<std::int64_t> rounds[kMostRanks];
  Futex completions;                   // the last rank of a round increases it
  Futex mail[kMostRanks][kMostRanks];  // 1 while the mailbox is full
};

Communicator::Communicator(std::string path, int rank, int size, int gpu,
                           std::chrono::duration<double> start_time)
    : device(currentDevice()),
      path_(std::move(path)),
      rank_(rank),
      size_(size),
      earliest_start_(std::chrono::steady_clock::now() +
                      std::chrono::duration_cast<std::chrono::nanoseconds>(start_time)) {
  if (size > Header::kMostRanks) throw std::length_error("stand-in: too many ranks for NCCL");
  const std::size_t bytes = (1 + 2 * size + size * size) * kSlotBytes;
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

bool Communicator::awaitStart() const {
  return await(aborted_, [&] { return hasStarted(); });
}

bool Communicator::sharesGpu() const {
  return static_cast<int>(std::set<int>(header_->gpus, header_->gpus + size_).size()) < size_;
}

void Communicator::abort() {
  aborted_ = 1;
  unlink(path_.c_str());
}

void Communicator::awaitAbort() const {
  await(aborted_, [] { return false; });
}

bool Communicator::await(const Futex& futex, const std::function<bool()>& condition) const {
  // An abort, an error of the GPU and the end of the start wake nobody.
  constexpr timespec kLongestSleep{0, 10'000'000};
  while (true) {
    const std::uint32_t seen = futex;
    if (condition()) return true;
    if (aborted_ != 0 || machine().error() != cudaSuccess) return false;
    syscall(SYS_futex, &futex, FUTEX_WAIT, seen, &kLongestSleep);
  }
}

std::function<void()> Communicator::inLaunchOrder(std::function<void()> kernel) {
  return [this, kernel = std::move(kernel), turn = launched_++] {
    // After an abort, a kernel could overwrite a slot that a peer is still reading.
    if (await(finished_, [&] { return finished_ == turn; }) && aborted_ == 0) kernel();
    ++finished_;
    wakeAll(finished_);
  };
}

bool Communicator::publish() {
  if (aborted_ != 0) return false;
  header_->rounds[rank_] = ++round_;
  const auto is_complete = [&] {
    return std::all_of(header_->rounds, header_->rounds + size_,
                       [&](std::int64_t round) { return round >= round_; });
  };
  if (!is_complete()) return await(header_->completions, is_complete);
  ++header_->completions;
  wakeAll(header_->completions);
  return true;
}

bool Communicator::send(int to, const std::byte* data, std::size_t bytes) {
  Futex& full = header_->mail[rank_][to];
  for (std::size_t offset = 0; offset < bytes; offset += kSlotBytes) {
    if (!await(full, [&] { return full == 0; })) return false;
    std::memcpy(mailbox(rank_, to), data + offset, std::min(kSlotBytes, bytes - offset));
    full = 1;
    wakeAll(full);
  }
  return true;
}

bool Communicator::receive(int from, std::byte* data, std::size_t bytes) {
  Futex& full = header_->mail[from][rank_];
  for (std::size_t offset = 0; offset < bytes; offset += kSlotBytes) {
    if (!await(full, [&] { return full == 1; })) return false;
    std::memcpy(data + offset, mailbox(from, rank_), std::min(kSlotBytes, bytes - offset));
    full = 0;
    wakeAll(full);
  }
  return true;
}

}  // namespace stand_in
