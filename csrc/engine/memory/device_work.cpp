#include "engine/memory/device_work.hpp"

#include <algorithm>
#include <chrono>
#include <stdexcept>
#include <thread>
#include <utility>

namespace papilio::engine {

namespace {
constexpr std::uint64_t kPiece = 32ULL << 20;
// Beside what this rank averages of a tensor, and keeps until all have it: what comes and goes.
constexpr std::uint64_t kBlocksUnderWay = 32;
}  // namespace

// While it lives, the calling thread's device is this one. A thread without one keeps it: to go
// back to the first device, which others may use, would take memory there.
class DeviceWork::Current {
 public:
  explicit Current(const DeviceWork& work)
      : memory_(work.memory_), before_(memory_.exchangeCurrent(work.index_)) {}
  ~Current() {
    if (before_ < 0) return;
    try {
      memory_.exchangeCurrent(before_);
    } catch (const std::exception&) {  // the device failed: the next call on it says so
    }
  }
  Current(const Current&) = delete;
  Current& operator=(const Current&) = delete;

 private:
  device::DeviceMemory& memory_;
  int before_;
};

DeviceWork::DeviceWork(device::DeviceMemory& memory, int index) : memory_(memory), index_(index) {
  const Current current(*this);
  unread_ = memory_.newFlag();
  stream_ = memory_.newStream();
  grow(kPiece);
  scratch_ = take(BlockPool::kLargest);
}

void DeviceWork::adoptThread() const { const Current current(*this); }

// Without the mutex: the device may take its time.
void DeviceWork::grow(std::uint64_t bytes) {
  const std::uint64_t size = (bytes + kPiece - 1) / kPiece * kPiece;
  const Current current(*this);
  std::byte* data = memory_.allocate(size);
  std::lock_guard lock(mutex_);
  pieces_.emplace_back(data, size);
  for (std::uint64_t at = 0; at < size; at += BlockPool::kLargest) free_.push_back(data + at);
}

void DeviceWork::prepare(DType dtype, std::uint64_t bytes) {
  std::lock_guard turn(prepare_mutex_);  // who drives the engine never waits for it
  const std::uint64_t needed = bytes + kBlocksUnderWay * BlockPool::kLargest;
  const std::uint64_t room = roomLeft();
  if (room < needed) grow(needed - room);
  if (std::find(loaded_.begin(), loaded_.end(), dtype) != loaded_.end()) return;
  loaded_.push_back(dtype);
  const Current current(*this);
  const device::Input input{scratch_, 1.0F};
  memory_.average(dtype, {&input, 1}, 1.0, 1.0, 1, scratch_, stream_);
  memory_.scan(dtype, scratch_, 1, unread_.get(), stream_);
}

std::uint64_t DeviceWork::roomLeft() const {
  std::lock_guard lock(mutex_);
  return free_.size() * std::uint64_t{BlockPool::kLargest};
}

std::byte* DeviceWork::take(std::uint32_t bytes) {
  if (bytes > BlockPool::kLargest) return nullptr;
  if (roomLeft() == 0) {
    try {
      grow(kPiece);
    } catch (const std::runtime_error&) {  // the device is full
      return nullptr;
    }
  }
  std::lock_guard lock(mutex_);
  if (free_.empty()) return nullptr;
  std::byte* out = free_.back();
  free_.pop_back();
  return out;
}

void DeviceWork::giveBack(std::byte* data, std::uint32_t) {
  std::lock_guard lock(mutex_);
  free_.push_back(data);
}

std::span<std::byte> DeviceWork::pieceOf(const std::byte* data) const {
  std::lock_guard lock(mutex_);
  for (const auto& piece : pieces_) {
    if (data >= piece.data() && data < piece.data() + piece.size()) return piece;
  }
  throw std::logic_error("memory that is no block of that device");
}

void DeviceWork::average(DType dtype, std::span<const ReduceInput> inputs, std::uint64_t numel,
                         Factor factor, std::byte* out) {
  const Current current(*this);
  memory_.average(dtype, inputs, factor.times, factor.over, numel, out, stream_);
}

std::shared_ptr<const unsigned> DeviceWork::scan(DType dtype, const std::byte* data,
                                                 std::uint64_t numel) {
  const Current current(*this);
  auto found = memory_.newFlag();
  memory_.scan(dtype, data, numel, found.get(), stream_);
  return found;
}

void DeviceWork::zero(std::byte* data, std::uint64_t bytes) {
  const Current current(*this);
  memory_.zero(data, bytes, stream_);
}

void DeviceWork::then(std::function<void()> step) {
  const Current current(*this);
  if (events_.empty()) events_.push_back(memory_.newEvent());
  auto event = std::move(events_.back());
  events_.pop_back();
  event->record(stream_);
  steps_.push_back({std::move(event), std::move(step)});
}

bool DeviceWork::look() {
  if (steps_.empty()) return false;
  const Current current(*this);
  bool any = false;
  while (!steps_.empty() && steps_.front().event->done()) {
    Step step = std::move(steps_.front());
    steps_.pop_front();
    events_.push_back(std::move(step.event));
    step.run();  // may add others
    any = true;
  }
  return any;
}

void DeviceWork::finish(std::chrono::milliseconds limit) {
  const auto end = std::chrono::steady_clock::now() + limit;
  while (!idle() && std::chrono::steady_clock::now() < end) {
    if (!look()) std::this_thread::yield();
  }
  while (!idle()) {
    const Step step = std::move(steps_.front());
    steps_.pop_front();
    step.run();
  }
}

}  // namespace papilio::engine
