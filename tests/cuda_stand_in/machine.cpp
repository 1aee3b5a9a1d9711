#include "machine.hpp"

#include <pthread.h>

#include <algorithm>
#include <cstdio>
#include <cstdlib>
#include <sstream>
#include <thread>

#include "faults.hpp"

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

int pciBusOf(int device) { return visibleDevices().at(device) + 1; }

Binding& binding() {
  thread_local Binding own;
  return own;
}

int missing(const char* name) {
  std::fprintf(stderr, "stand-in: %.200s is not implemented\n", name);
  return cudaErrorNotSupported;
}

Machine& Machine::instance() {
  static auto* only = new Machine;  // its threads live as long as the process
  return *only;
}

Machine::Machine() {
  for (int device = 0; device < kDevices; ++device) default_streams_[device].device = device;
}

void Machine::createContext(int device, const char* call) {
  const std::lock_guard lock(mutex_);
  if (contexts_.contains(device)) return;
  has_one_queue_ = environmentHas("CUDA_DEVICE_MAX_CONNECTIONS", "1");
  std::array<char, 16> thread{};
  pthread_getname_np(pthread_self(), thread.data(), thread.size());
  contexts_[device] = std::string(call) + " on thread " + thread.data();
}

void Machine::useContext(const char* call) {
  createContext(currentDevice(), call);
  binding().has_context = true;
}

bool Machine::hasContext(int device) {
  const std::lock_guard lock(mutex_);
  return contexts_.contains(device);
}

cudaError_t Machine::admit() {
  const std::lock_guard not_stalled(context_lock_);
  return sticky_;
}

cudaError_t Machine::enter(const char* call) {
  useContext(call);
  return admit();
}

void Machine::stall() {
  const std::lock_guard stalled(context_lock_);
  drainDevice();
}

void Machine::fail(cudaError_t error) {
  const std::lock_guard lock(mutex_);
  sticky_ = error;
  for (CUstream_st* stream : used_streams_) stream->progress.notify_all();
}

CUstream_st& Machine::resolve(cudaStream_t stream, int device) {
  const bool is_default =
      stream == nullptr || stream == cudaStreamLegacy || stream == cudaStreamPerThread;
  return is_default ? default_streams_[device] : *stream;
}

std::uint64_t Machine::push(CUstream_st& stream, Step step) {
  constexpr std::uint64_t kQueueDepth = 1024;  // as on hardware, a full queue blocks the launch
  std::unique_lock lock(mutex_);
  if (stream.destroyed) {
    std::fprintf(stderr, "stand-in: a stream was used after its destruction\n");
    std::abort();
  }
  if (stream.pushed > kQueueDepth) awaitPosition(lock, stream, stream.pushed - kQueueDepth);
  if (stream.pushed++ == 0) {
    used_streams_.push_back(&stream);
    std::thread([this, &stream] { serve(stream); }).detach();
  }
  // In one queue, work cannot begin before all work that was submitted earlier has begun.
  CUstream_st& program = default_streams_[stream.device];
  if (has_one_queue_ && &stream != &program && program.pushed > program.done + 1) {
    step = [this, &program, position = program.pushed - 1, work = std::move(step)] {
      await(std::make_shared<Mark>(Mark{&program, position, {}}));
      work();
    };
  }
  stream.steps.push_back(std::move(step));
  stream.more.notify_one();
  return stream.pushed;
}

void Machine::pushKernel(CUstream_st& stream, Step step) {
  if (stream.priority == 0) count("kernels_without_priority");
  push(stream, [wait = kernel_wait.load(), kernel = std::move(step)] {
    std::this_thread::sleep_for(wait);
    kernel();
  });
}

void Machine::destroy(CUstream_st& stream) {
  const std::lock_guard lock(mutex_);
  stream.destroyed = true;
  stream.more.notify_one();
}

void Machine::serve(CUstream_st& stream) {
  pthread_setname_np(pthread_self(), "gpu-stream");
  std::unique_lock lock(mutex_);
  while (true) {
    stream.more.wait(lock, [&] { return !stream.steps.empty() || stream.destroyed; });
    if (stream.steps.empty()) break;
    Step step = std::move(stream.steps.front());
    stream.steps.pop_front();
    lock.unlock();
    if (sticky_ == cudaSuccess) step();
    step = nullptr;
    lock.lock();
    if (++stream.done >= stream.wake_at) {
      stream.wake_at = UINT64_MAX;
      stream.progress.notify_all();
    }
  }
  std::erase(used_streams_, &stream);
}

cudaError_t Machine::awaitPosition(std::unique_lock<std::mutex>& lock, CUstream_st& stream,
                                   std::uint64_t position) {
  while (sticky_ == cudaSuccess && stream.done < position) {
    stream.wake_at = std::min(stream.wake_at, position);
    stream.progress.wait(lock);
  }
  return sticky_;
}

bool Machine::isIdle(const CUstream_st& stream) {
  const std::lock_guard lock(mutex_);
  return stream.done == stream.pushed;
}

cudaError_t Machine::drain(CUstream_st& stream) {
  std::unique_lock lock(mutex_);
  return awaitPosition(lock, stream, stream.pushed);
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
  mark->stream = &stream;
  mark->position = push(stream, [mark] { mark->at = std::chrono::steady_clock::now(); });
  const std::lock_guard lock(mutex_);
  event.last = mark;
}

std::shared_ptr<const Mark> Machine::markOf(const CUevent_st& event) {
  const std::lock_guard lock(mutex_);
  return event.last;
}

bool Machine::isReached(const std::shared_ptr<const Mark>& mark) {
  const std::lock_guard lock(mutex_);
  // After an error, a stream skips its steps.
  return !mark || (mark->stream->done >= mark->position && sticky_ == cudaSuccess);
}

cudaError_t Machine::await(const std::shared_ptr<const Mark>& mark) {
  std::unique_lock lock(mutex_);
  return mark ? awaitPosition(lock, *mark->stream, mark->position) : sticky_.load();
}

void Machine::count(const std::string& what, std::int64_t by) {
  const std::lock_guard lock(mutex_);
  counts_[what] += by;
}

void Machine::countAtLeast(const std::string& what, std::int64_t value) {
  const std::lock_guard lock(mutex_);
  counts_[what] = std::max(counts_[what], value);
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
