// NCCL's functions. Its header needs nvcc's, so the few types and values are declared here.
#include <unistd.h>

#include <algorithm>
#include <csignal>
#include <cstdio>
#include <cstring>
#include <filesystem>
#include <random>
#include <thread>
#include <utility>

#include "communicator.hpp"
#include "controls.hpp"
#include "machine.hpp"
#include "memory.hpp"

using stand_in::Communicator;
using stand_in::machine;

namespace {

enum Result : int {
  kSuccess = 0,
  kCudaError = 1,
  kSystemError = 2,
  kInvalidUsage = 5,
  kInProgress = 7
};
enum class Type : int { int8, uint8, int32, uint32, int64, uint64, half, float32, float64, bfloat };
enum class Op : int { sum, product, max, min, average };

constexpr std::size_t kCommunicatorBytes = 128 << 20;
constexpr std::chrono::milliseconds kAbortTime{20};
std::atomic<double> start_seconds{0.1};

struct UniqueId {
  char path[128];
};

// The beginning of ncclConfig_t.
struct Config {
  std::size_t size;
  unsigned magic;
  unsigned version;
  int blocking;
};

std::size_t widthOf(Type type) {
  constexpr std::size_t kWidths[] = {1, 1, 4, 4, 8, 8, 2, 4, 8, 2};
  return kWidths[static_cast<int>(type)];
}

class NextFault {
 public:
  void set(const char* fault, int skipped) {
    const std::lock_guard lock(mutex_);
    fault_ = fault;
    skipped_ = skipped;
  }
  std::string take(bool at_start) {
    const std::lock_guard lock(mutex_);
    if (fault_.empty() || at_start != (fault_ == "start") || skipped_-- > 0) return "";
    machine().count("nccl_faults");
    return std::exchange(fault_, "");
  }

 private:
  std::mutex mutex_;
  std::string fault_;
  int skipped_ = 0;
} next_fault;

void suffer(const std::string& fault, Communicator& communicator, void* result, std::size_t bytes) {
  if (fault.empty()) return;
  std::memset(result, 0x45, bytes);
  if (fault == "kill") std::raise(SIGKILL);
  if (fault == "stop") std::raise(SIGSTOP);
  if (fault == "error") communicator.error = kSystemError;
  if (fault == "error" || fault == "hang") communicator.await([] { return false; });
}

using Fold = void (*)(const Communicator&, Op, void* out, std::size_t bytes);

template <class T>
void fold(const Communicator& communicator, Op op, void* out, std::size_t bytes) {
  T* result = static_cast<T*>(out);
  const std::size_t count = bytes / sizeof(T);
  std::memcpy(out, communicator.slot(0), bytes);
  for (int rank = 1; rank < communicator.size(); ++rank) {
    const T* theirs = reinterpret_cast<const T*>(communicator.slot(rank));
    const auto combine = [&](auto how) {
      std::transform(result, result + count, theirs, result, how);
    };
    if (op == Op::sum || op == Op::average) combine(std::plus<T>());
    if (op == Op::product) combine(std::multiplies<T>());
    if (op == Op::max) combine([](T a, T b) { return std::max(a, b); });
    if (op == Op::min) combine([](T a, T b) { return std::min(a, b); });
  }
  for (std::size_t i = 0; op == Op::average && i < count; ++i) result[i] /= communicator.size();
}

Fold foldFor(Type type, Op op) {
  switch (op <= Op::average ? type : Type::half) {
    case Type::uint8: return &fold<std::uint8_t>;
    case Type::int32: return &fold<std::int32_t>;
    case Type::int64: return &fold<std::int64_t>;
    case Type::float32: return &fold<float>;
    case Type::float64: return &fold<double>;
    default: return nullptr;
  }
}

Result missingInNccl(const char* what) {
  std::fprintf(stderr, "stand-in: %s is not implemented\n", what);
  return kInvalidUsage;
}

Result usedAfterAbort(const char* call) {
  std::fprintf(stderr, "stand-in: %s used a communicator during or after its abort\n", call);
  machine().count("nccl_uses_after_abort");
  return kInvalidUsage;
}

// The kernels of a communicator run in the order of their launches, whatever their streams.
Result launch(Communicator* communicator, cudaStream_t stream, stand_in::Step kernel) {
  if (communicator->freed) return usedAfterAbort("a collective");
  if (machine().enter("a kernel of NCCL") != cudaSuccess) return kSystemError;
  machine().count("nccl_calls");
  machine().push(machine().resolve(stream),
                 [communicator, kernel = std::move(kernel), turn = communicator->launched++] {
                   communicator->await([&] { return communicator->finished == turn; });
                   kernel();
                   ++communicator->finished;
                 });
  return kSuccess;
}

// In a group, the sends go first.
thread_local int group_depth = 0;
thread_local std::vector<std::function<void()>> deferred_receives;

}  // namespace

void standInSpoilNccl(const char* fault, int skipped) { next_fault.set(fault, skipped); }

void standInSetNcclStart(double seconds) { start_seconds = seconds; }

extern "C" {

// Communicators.

Result ncclGetUniqueId(UniqueId* id) {
  const auto folder = std::filesystem::temp_directory_path();
  std::snprintf(id->path, sizeof(id->path), "%s/stand-in-nccl-%d-%u", folder.c_str(), getpid(),
                std::random_device()());
  return kSuccess;
}

Result ncclCommGetAsyncError(Communicator* communicator, int* out) {
  if (communicator->freed) return usedAfterAbort(__func__);
  *out = !communicator->hasStarted() ? kInProgress
         : communicator->sharesGpu() ? kInvalidUsage
                                     : communicator->error.load();
  return kSuccess;
}

Result ncclCommInitRankConfig(Communicator** out, int size, UniqueId id, int rank, Config* config) {
  machine().useContext(__func__);
  if (!next_fault.take(true).empty()) return kSystemError;
  if (!stand_in::reserveMemory(kCommunicatorBytes)) {
    machine().count("nccl_starts_without_memory");
    return kCudaError;
  }
  // On a host with NVSwitch, this is the default.
  const char* multicast = std::getenv("NCCL_NVLS_ENABLE");
  if (multicast == nullptr || std::strcmp(multicast, "0") != 0) machine().count("nccl_multicast");
  machine().count("nccl_communicators");
  const int gpu = stand_in::visibleDevices().at(stand_in::currentDevice());
  *out = new Communicator(id.path, rank, size, gpu, std::chrono::duration<double>(start_seconds));
  if (config != nullptr && config->blocking == 0) return kInProgress;
  (*out)->await([&] { return (*out)->hasStarted(); });
  return (*out)->sharesGpu() ? kInvalidUsage : kSuccess;
}

Result ncclCommInitRank(Communicator** out, int size, UniqueId id, int rank) {
  return ncclCommInitRankConfig(out, size, id, rank, nullptr);
}

Result ncclCommInitRankScalable(Communicator** out, int size, int rank, int /*count*/,
                                UniqueId* ids, Config* config) {
  return ncclCommInitRankConfig(out, size, *ids, rank, config);
}

Result ncclCommRevoke(Communicator* communicator) {
  communicator->abort();
  return kSuccess;
}

Result ncclCommAbort(Communicator* communicator) {
  if (communicator->freed.exchange(true)) return usedAfterAbort(__func__);
  machine().count("nccl_aborts");
  communicator->abort();
  std::this_thread::sleep_for(kAbortTime);
  stand_in::returnMemory(communicator->device, kCommunicatorBytes);
  return kSuccess;
}

Result ncclCommFinalize() { return kSuccess; }
Result ncclCommDestroy() { return kSuccess; }
Result ncclCommDeregister() { return kSuccess; }
const char* ncclGetLastError() { return "a fault of the stand-in"; }

Result ncclCommCount(Communicator* communicator, int* out) {
  *out = communicator->size();
  return kSuccess;
}

Result ncclCommUserRank(Communicator* communicator, int* out) {
  *out = communicator->rank();
  return kSuccess;
}

Result ncclCommRegister(Communicator* /*communicator*/, void* data, size_t /*bytes*/,
                        void** handle) {
  *handle = data;
  return kSuccess;
}

// Collectives. The functions that take a configuration as a further argument ignore it.

Result ncclAllReduce(const std::byte* from, std::byte* to, size_t count, Type type, Op op,
                     Communicator* communicator, cudaStream_t stream) {
  const Fold combine = foldFor(type, op);
  if (combine == nullptr) return missingInNccl("this reduction");
  return launch(communicator, stream,
                [=, all = count * widthOf(type), fault = next_fault.take(false)] {
                  if (fault == "die") std::raise(SIGKILL);
                  communicator->exchange(from, all, [&](std::size_t offset, std::size_t bytes) {
                    combine(*communicator, op, to + offset, bytes);
                  });
                  suffer(fault, *communicator, to, all);
                });
}

Result ncclReduceScatter(const std::byte* from, std::byte* to, size_t count, Type type, Op op,
                         Communicator* communicator, cudaStream_t stream) {
  const Fold combine = foldFor(type, op);
  if (combine == nullptr) return missingInNccl("this reduction");
  return launch(communicator, stream, [=, each = count * widthOf(type)] {
    for (int rank = 0; rank < communicator->size(); ++rank) {
      communicator->exchange(from + rank * each, each, [&](std::size_t offset, std::size_t bytes) {
        if (rank == communicator->rank()) combine(*communicator, op, to + offset, bytes);
      });
    }
  });
}

Result ncclAllGather(const std::byte* from, std::byte* to, size_t count, Type type,
                     Communicator* communicator, cudaStream_t stream) {
  return launch(communicator, stream, [=, each = count * widthOf(type)] {
    communicator->exchange(from, each, [&](std::size_t offset, std::size_t bytes) {
      for (int rank = 0; rank < communicator->size(); ++rank) {
        std::memcpy(to + rank * each + offset, communicator->slot(rank), bytes);
      }
    });
  });
}

Result ncclBroadcast(const std::byte* from, std::byte* to, size_t count, Type type, int root,
                     Communicator* communicator, cudaStream_t stream) {
  return launch(communicator, stream, [=] {
    communicator->exchange(communicator->rank() == root ? from : nullptr, count * widthOf(type),
                           [&](std::size_t offset, std::size_t bytes) {
                             std::memcpy(to + offset, communicator->slot(root), bytes);
                           });
  });
}

Result ncclBcast(std::byte* data, size_t count, Type type, int root, Communicator* communicator,
                 cudaStream_t stream) {
  return ncclBroadcast(data, data, count, type, root, communicator, stream);
}

[[gnu::alias("ncclAllReduce")]] decltype(ncclAllReduce) ncclAllReduceConfig;
[[gnu::alias("ncclReduceScatter")]] decltype(ncclReduceScatter) ncclReduceScatterConfig;
[[gnu::alias("ncclAllGather")]] decltype(ncclAllGather) ncclAllGatherConfig;
[[gnu::alias("ncclBroadcast")]] decltype(ncclBroadcast) ncclBroadcastConfig;

// Messages.

Result ncclGroupStart() {
  ++group_depth;
  return kSuccess;
}

Result ncclGroupEnd() {
  if (--group_depth > 0) return kSuccess;
  for (const auto& receive : std::exchange(deferred_receives, {})) receive();
  return kSuccess;
}

Result ncclSend(const std::byte* data, size_t count, Type type, int peer,
                Communicator* communicator, cudaStream_t stream) {
  return launch(communicator, stream,
                [=] { communicator->send(peer, data, count * widthOf(type)); });
}

Result ncclRecv(std::byte* data, size_t count, Type type, int peer, Communicator* communicator,
                cudaStream_t stream) {
  ncclGroupStart();
  deferred_receives.emplace_back([=] {
    launch(communicator, stream, [=] { communicator->receive(peer, data, count * widthOf(type)); });
  });
  return ncclGroupEnd();
}

// The real library would take these with a communicator of the stand-in.
#define STAND_IN_MISSING_IN_NCCL(name) \
  Result name() { return missingInNccl(#name); }
STAND_IN_MISSING_IN_NCCL(ncclAlltoAll)
STAND_IN_MISSING_IN_NCCL(ncclAlltoAllConfig)
STAND_IN_MISSING_IN_NCCL(ncclCommMemStats)
STAND_IN_MISSING_IN_NCCL(ncclCommShrink)
STAND_IN_MISSING_IN_NCCL(ncclCommSplit)
STAND_IN_MISSING_IN_NCCL(ncclGather)
STAND_IN_MISSING_IN_NCCL(ncclGatherConfig)
STAND_IN_MISSING_IN_NCCL(ncclRedOpCreatePreMulSum)
STAND_IN_MISSING_IN_NCCL(ncclReduce)
STAND_IN_MISSING_IN_NCCL(ncclReduceConfig)

}  // extern "C"
