// The GPUs of this process: their streams, their contexts and their health. Thread-safe.
#pragma once

#include <driver_types.h>

#include <array>
#include <atomic>
#include <chrono>
#include <condition_variable>
#include <cstdint>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <string>
#include <vector>

namespace stand_in {

using Step = std::function<void()>;

// One record of an event.
struct Mark {
  CUstream_st* stream = nullptr;
  std::uint64_t position = 0;  // it is reached when the stream has done so many steps
  std::chrono::steady_clock::time_point at;
};

}  // namespace stand_in

struct CUstream_st {
  int device = 0;
  int priority = 0;
  std::uint64_t pushed = 0;
  std::uint64_t done = 0;
  std::deque<stand_in::Step> steps;
  std::condition_variable more;
  // Waiters are woken only when the first of them can continue.
  std::uint64_t wake_at = UINT64_MAX;
  std::condition_variable progress;
  bool destroyed = false;
};

struct CUevent_st {
  std::shared_ptr<stand_in::Mark> last;
};

namespace stand_in {

inline constexpr int kDevices = 8;

// The numbers of the machine's GPUs that CUDA_VISIBLE_DEVICES leaves.
std::vector<int> visibleDevices();
int pciBusOf(int device);

// The runtime and the driver share this state of a thread.
struct Binding {
  int device = 0;
  bool has_context = false;
};
Binding& binding();
inline int currentDevice() { return binding().device; }

class Machine {
 public:
  static Machine& instance();

  // Creates the device's context if it has none. `call` is remembered as its cause.
  void createContext(int device, const char* call);
  // Does so for the current device, and binds the calling thread to that context.
  void useContext(const char* call);
  bool hasContext(int device);
  // Waits while a kernel is being loaded, and returns the sticky error.
  cudaError_t admit();
  // What most calls of the runtime begin with: useContext() and admit().
  cudaError_t enter(const char* call);
  // Waits until the current device is idle, and blocks the calls of other threads meanwhile.
  void stall();

  cudaError_t error() const { return sticky_; }
  void fail(cudaError_t error);

  CUstream_st& resolve(cudaStream_t stream, int device = currentDevice());
  // Returns the position of the step in the stream.
  std::uint64_t push(CUstream_st& stream, Step step);
  // For Papilio's and NCCL's kernels, which first wait so long for free multiprocessors.
  void pushKernel(CUstream_st& stream, Step step);
  std::atomic<std::chrono::duration<double>> kernel_wait{};
  // The stream's thread ends after its last step. The object stays, because marks refer to it.
  void destroy(CUstream_st& stream);
  bool isIdle(const CUstream_st& stream);
  cudaError_t drain(CUstream_st& stream);
  cudaError_t drainDevice();

  void record(CUevent_st& event, CUstream_st& stream);
  std::shared_ptr<const Mark> markOf(const CUevent_st& event);  // null if it was never recorded
  bool isReached(const std::shared_ptr<const Mark>& mark);
  cudaError_t await(const std::shared_ptr<const Mark>& mark);

  void count(const std::string& what, std::int64_t by = 1);
  void countAtLeast(const std::string& what, std::int64_t value);
  std::string statsAsJson();

 private:
  Machine();
  void serve(CUstream_st& stream);
  cudaError_t awaitPosition(std::unique_lock<std::mutex>& lock, CUstream_st& stream,
                            std::uint64_t position);

  std::mutex mutex_;
  std::mutex context_lock_;
  std::array<CUstream_st, kDevices> default_streams_;
  std::vector<CUstream_st*> used_streams_;
  std::map<int, std::string> contexts_;  // the call and the thread that created each
  std::map<std::string, std::int64_t> counts_;
  bool has_one_queue_ = false;
  std::atomic<cudaError_t> sticky_{cudaSuccess};
};

inline Machine& machine() { return Machine::instance(); }

// Prints that the stand-in lacks this function or kernel, and returns cudaErrorNotSupported.
int missing(const char* name);

}  // namespace stand_in

// Begins a function of the runtime.
#define STAND_IN_ENTER \
  if (const cudaError_t sticky = stand_in::machine().enter(__func__)) return sticky
