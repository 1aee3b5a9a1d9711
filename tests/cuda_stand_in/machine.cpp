#include "machine.hpp"

#include <pthread.h>

#include <cstdlib>
#include <sstream>
#include <thread>

namespace stand_in {

std::vector<int> visibleDevices() {
  const char* given = std::getenv("CUDA_VISIBLE_DEVICES");
  std::istringstream list(given != nullptr ? given : "0,1,2,3,4,5,6,7");
  std::vector<int> out;
  for (int number = 0; list >> number && number >= 0 && number < kDevices; list.ignore()) {
    out.push_back(number);
  }
  return out;
}

int& currentDevice() {
  thread_local int device = 0;
  return device;
}

Machine& Machine::instance() {
  static auto* only = new Machine;  // its threads live as long as the process
  return *only;
}

Machine::Machine() {
  for (int device = 0; device < kDevices; ++device) default_streams_[device].device = device;
}

void Machine::useContext(const char* call) {
  const std::lock_guard lock(mutex_);
  if (contexts_.contains(currentDevice())) return;
  std::array<char, 16> thread{};
  pthread_getname_np(pthread_self(), thread.data(), thread.size());
  contexts_[currentDevice()] = std::string(call) + " on thread " + thread.data();
}

bool Machine::hasContext(int device) {
  const std::lock_guard lock(mutex_);
  return contexts_.contains(device);
}

cudaError_t Machine::enter(const char* call) {
  useContext(call);
  const std::lock_guard not_stalled(context_lock_);
  return sticky_;
}

void Machine::stall() {
  const std::lock_guard stalled(context_lock_);
  drainDevice();
}

void Machine::fail(cudaError_t error) {
  const std::lock_guard lock(mutex_);
  sticky_ = error;
  changed_.notify_all();
}

CUstream_st& Machine::resolve(cudaStream_t stream, int device) {
  const bool is_default =
      stream == nullptr || stream == cudaStreamLegacy || stream == cudaStreamPerThread;
  return is_default ? default_streams_[device] : *stream;
}

void Machine::push(CUstream_st& stream, Step step) {
  constexpr std::size_t kQueueDepth = 1024;  // as on hardware, a full queue blocks the launch
  std::unique_lock lock(mutex_);
  changed_.wait(lock, [&] { return sticky_ != cudaSuccess || stream.steps.size() < kQueueDepth; });
  if (stream.pushed++ == 0) {
    used_streams_.push_back(&stream);
    std::thread([this, &stream] { serve(stream); }).detach();
  }
  stream.steps.push_back(std::move(step));
  stream.more.notify_one();
}

void Machine::serve(CUstream_st& stream) {
  pthread_setname_np(pthread_self(), "gpu-stream");
  std::unique_lock lock(mutex_);
  while (true) {
    stream.more.wait(lock, [&] { return !stream.steps.empty(); });
    Step step = std::move(stream.steps.front());
    stream.steps.pop_front();
    lock.unlock();
    if (sticky_ == cudaSuccess) step();
    step = nullptr;
    lock.lock();
    ++stream.done;
    changed_.notify_all();
  }
}

cudaError_t Machine::awaitCondition(const std::function<bool()>& condition) {
  std::unique_lock lock(mutex_);
  changed_.wait(lock, [&] { return sticky_ != cudaSuccess || condition(); });
  return sticky_;
}

bool Machine::isIdle(const CUstream_st& stream) {
  const std::lock_guard lock(mutex_);
  return stream.done == stream.pushed;
}

cudaError_t Machine::drain(CUstream_st& stream) {
  std::unique_lock lock(mutex_);
  const std::uint64_t until = stream.pushed;
  lock.unlock();
  return awaitCondition([&] { return stream.done >= until; });
}

cudaError_t Machine::drainDevice() {
  std::unique_lock lock(mutex_);
  const auto streams = used_streams_;
  lock.unlock();
  for (CUstream_st* stream : streams) {
    if (stream->device == currentDevice()) drain(*stream);
  }
  return sticky_;
}

void Machine::record(CUevent_st& event, CUstream_st& stream) {
  const auto mark = std::make_shared<Mark>();
  push(stream, [this, mark] {
    const std::lock_guard lock(mutex_);
    *mark = {true, std::chrono::steady_clock::now()};
  });
  const std::lock_guard lock(mutex_);
  event.last = mark;
}

std::shared_ptr<const Mark> Machine::markOf(const CUevent_st& event) {
  const std::lock_guard lock(mutex_);
  return event.last;
}

bool Machine::isReached(const std::shared_ptr<const Mark>& mark) {
  const std::lock_guard lock(mutex_);
  return !mark || mark->reached;
}

cudaError_t Machine::await(const std::shared_ptr<const Mark>& mark) {
  return awaitCondition([&] { return !mark || mark->reached; });
}

void Machine::count(const std::string& what, std::int64_t by) {
  const std::lock_guard lock(mutex_);
  counts_[what] += by;
}

std::string Machine::statsAsJson() {
  const std::lock_guard lock(mutex_);
  std::ostringstream out;
  out << '{';
  for (const auto& [name, value] : counts_) out << '"' << name << "\": " << value << ", ";
  out << "\"contexts\": {";
  const char* separator = "";
  for (const auto& [device, cause] : contexts_) {
    out << separator << '"' << device << "\": \"" << cause << '"';
    separator = ", ";
  }
  out << "}}";
  return out.str();
}

}  // namespace stand_in
