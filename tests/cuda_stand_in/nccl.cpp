// NCCL's functions.
#include <unistd.h>

#include <algorithm>
#include <cstdio>
#include <cstring>
#include <filesystem>
#include <random>
#include <thread>
#include <utility>

#include "collectives.hpp"
#include "communicator.hpp"
#include "controls.hpp"
#include "faults.hpp"
#include "machine.hpp"
#include "memory.hpp"
#include "nccl_faults.hpp"
#include "nccl_types.hpp"

using stand_in::Communicator;
using stand_in::machine;
using stand_in::reachable;
using namespace stand_in::nccl;

namespace {

constexpr std::size_t kCommunicatorBytes = 128 << 20;
constexpr std::chrono::milliseconds kAbortTime{20};
std::atomic<double> start_seconds{0.1};

Result missingInNccl(const char* what) {
  std::fprintf(stderr, "stand-in: %s is not implemented\n", what);
  return kInvalidUsage;
}

Result usedAfterAbort(const char* call) {
  std::fprintf(stderr, "stand-in: %s used a communicator during or after its abort\n", call);
  machine().count("nccl_uses_after_abort");
  return kInvalidUsage;
}

// NCCL refuses ranks with equal numbers.
int identityOfGpu(int rank) {
  if (stand_in::environmentHas("NCCL_MULTI_RANK_GPU_ENABLE", "1")) return rank;
  const char* host = std::getenv("NCCL_HOSTID");
  const auto emulated_host = std::filesystem::read_symlink("/proc/self/ns/pid").string();
  const std::size_t hash = std::hash<std::string>()(emulated_host + (host != nullptr ? host : ""));
  return static_cast<int>(hash % (1 << 26)) * stand_in::kDevices +
         stand_in::visibleDevices().at(stand_in::currentDevice());
}

// The calls of a group are launched at its end, and the receives go last.
struct Launch {
  Communicator* communicator;
  CUstream_st* stream;
  stand_in::Step kernel;
  bool receives;
};
thread_local int group_depth = 0;
thread_local std::vector<Launch> grouped;

void launchAll(const std::vector<Launch>& launches) {
  for (const Launch& launch : launches) {
    Communicator& communicator = *launch.communicator;
    machine().admit();
    machine().countAtLeast("nccl_most_queued", ++communicator.queued);
    machine().pushKernel(*launch.stream,
                         [&communicator, kernel = communicator.inLaunchOrder(launch.kernel)] {
                           kernel();
                           --communicator.queued;
                         });
    if (stand_in::takeFault("launch") == "load") {
      stand_in::binding().device = launch.stream->device;  // this may be a new thread
      machine().stall();
    }
    --communicator.launching;
  }
}

// A communicator that does not block launches from a new thread, after the call has returned.
Result endGroup() {
  if (--group_depth > 0) return kSuccess;
  std::vector<Launch> launches = std::exchange(grouped, {});
  std::ranges::stable_sort(launches, {}, &Launch::receives);
  for (const Launch& launch : launches) ++launch.communicator->launching;
  if (launches.empty() || launches.front().communicator->is_blocking) {
    launchAll(launches);
    return kSuccess;
  }
  std::thread([launches = std::move(launches)] {
    pthread_setname_np(pthread_self(), "gpu-stream");
    launchAll(launches);
  }).detach();
  return kInProgress;
}

// `call` is the name by which a fault selects it.
Result launch(const char* call, const Output& output, Communicator* communicator,
              cudaStream_t stream, stand_in::Step kernel) {
  if (communicator->freed) return usedAfterAbort("a collective");
  if (machine().enter("a kernel of NCCL") != cudaSuccess) return kSystemError;
  machine().count("nccl_calls");
  ++group_depth;
  grouped.push_back({communicator, &machine().resolve(stream),
                     withNextFault(call, output, *communicator, std::move(kernel)),
                     std::strcmp(call, "receive") == 0});
  return endGroup();
}

// In one pass around a ring, each rank sends all parts of the tensor but one.
void countRing(const Communicator& communicator, std::size_t tensor_bytes, int passes) {
  const auto bytes = static_cast<std::int64_t>(tensor_bytes);
  machine().count("nccl_bytes", passes * bytes * (communicator.size() - 1) / communicator.size());
}

}  // namespace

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
  *out = !communicator->hasStarted() || communicator->launching != 0 ? kInProgress
         : communicator->sharesGpu()                                 ? kInvalidUsage
                                                                     : communicator->error.load();
  return kSuccess;
}

Result ncclCommInitRankConfig(Communicator** out, int size, UniqueId id, int rank, Config* config) {
  machine().useContext(__func__);
  if (nextStartFails()) return kSystemError;
  if (!stand_in::reserveMemory(kCommunicatorBytes)) {
    machine().count("nccl_starts_without_memory");
    return kCudaError;
  }
  // On a host with NVSwitch, this is the default.
  const char* multicast = std::getenv("NCCL_NVLS_ENABLE");
  if (multicast == nullptr || std::strcmp(multicast, "0") != 0) machine().count("nccl_multicast");
  machine().count("nccl_communicators");
  *out = new Communicator(id.path, rank, size, identityOfGpu(rank),
                          std::chrono::duration<double>(start_seconds));
  (*out)->is_blocking = config == nullptr || config->blocking != 0;
  if (!(*out)->is_blocking) return kInProgress;
  (*out)->awaitStart();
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
  if (nextAbortHangs()) stand_in::fireFault("hang");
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
  const Reduction reduction(type, op);
  if (!reduction.isImplemented()) return missingInNccl("this reduction");
  const Output output{reachable(to), count * widthOf(type), type};
  countRing(*communicator, output.bytes, 2);
  return launch("all_reduce", output, communicator, stream, [=, input = reachable(from)] {
    allReduce(*communicator, reduction, input, output.data, output.bytes);
  });
}

Result ncclReduceScatter(const std::byte* from, std::byte* to, size_t count, Type type, Op op,
                         Communicator* communicator, cudaStream_t stream) {
  const Reduction reduction(type, op);
  if (!reduction.isImplemented()) return missingInNccl("this reduction");
  const Output output{reachable(to), count * widthOf(type), type};
  countRing(*communicator, output.bytes * communicator->size(), 1);
  return launch("reduce_scatter", output, communicator, stream, [=, input = reachable(from)] {
    reduceScatter(*communicator, reduction, input, output.data, output.bytes);
  });
}

Result ncclAllGather(const std::byte* from, std::byte* to, size_t count, Type type,
                     Communicator* communicator, cudaStream_t stream) {
  const std::size_t each = count * widthOf(type);
  const Output output{reachable(to), each * communicator->size(), type};
  countRing(*communicator, output.bytes, 1);
  return launch("all_gather", output, communicator, stream, [=, input = reachable(from)] {
    allGather(*communicator, input, output.data, each);
  });
}

Result ncclBroadcast(const std::byte* from, std::byte* to, size_t count, Type type, int root,
                     Communicator* communicator, cudaStream_t stream) {
  const Output output{reachable(to), count * widthOf(type), type};
  return launch("broadcast", output, communicator, stream, [=, input = reachable(from)] {
    broadcast(*communicator, root, input, output.data, output.bytes);
  });
}

Result ncclBcast(std::byte* data, size_t count, Type type, int root, Communicator* communicator,
                 cudaStream_t stream) {
  return ncclBroadcast(data, data, count, type, root, communicator, stream);
}

Result ncclAlltoAll(const std::byte* from, std::byte* to, size_t count, Type type,
                    Communicator* communicator, cudaStream_t stream) {
  const std::size_t each = count * widthOf(type);
  const Output output{reachable(to), each * communicator->size(), type};
  countRing(*communicator, output.bytes, 1);
  return launch("all_to_all", output, communicator, stream, [=, input = reachable(from)] {
    allToAll(*communicator, input, output.data, each);
  });
}

Result ncclReduce(const std::byte* from, std::byte* to, size_t count, Type type, Op op, int root,
                  Communicator* communicator, cudaStream_t stream) {
  const Reduction reduction(type, op);
  if (!reduction.isImplemented()) return missingInNccl("this reduction");
  const std::size_t bytes = count * widthOf(type);
  const Output output =
      communicator->rank() == root ? Output{reachable(to), bytes, type} : Output{};
  return launch("reduce", output, communicator, stream, [=, input = reachable(from)] {
    std::vector<std::byte> unused(bytes - output.bytes);
    allReduce(*communicator, reduction, input, unused.empty() ? output.data : unused.data(), bytes);
  });
}

Result ncclRedOpCreatePreMulSum(Op* op, void* factor, Type type, int is_on_host) {
  if (is_on_host == 0) return missingInNccl("a factor on the device");
  *op = Reduction::premultiplied(factor, type);
  return kSuccess;
}

Result ncclRedOpDestroy() { return kSuccess; }

[[gnu::alias("ncclAlltoAll")]] decltype(ncclAlltoAll) ncclAlltoAllConfig;
[[gnu::alias("ncclReduce")]] decltype(ncclReduce) ncclReduceConfig;
[[gnu::alias("ncclAllReduce")]] decltype(ncclAllReduce) ncclAllReduceConfig;
[[gnu::alias("ncclReduceScatter")]] decltype(ncclReduceScatter) ncclReduceScatterConfig;
[[gnu::alias("ncclAllGather")]] decltype(ncclAllGather) ncclAllGatherConfig;
[[gnu::alias("ncclBroadcast")]] decltype(ncclBroadcast) ncclBroadcastConfig;

// Messages.

Result ncclGroupStart() {
  ++group_depth;
  return kSuccess;
}

Result ncclGroupEnd() { return endGroup(); }

Result ncclSend(const std::byte* data, size_t count, Type type, int peer,
                Communicator* communicator, cudaStream_t stream) {
  machine().count("nccl_bytes", static_cast<std::int64_t>(count * widthOf(type)));
  return launch("send", {}, communicator, stream, [=, input = reachable(data)] {
    communicator->send(peer, input, count * widthOf(type));
  });
}

Result ncclRecv(std::byte* data, size_t count, Type type, int peer, Communicator* communicator,
                cudaStream_t stream) {
  const Output output{reachable(data), count * widthOf(type), type};
  return launch("receive", output, communicator, stream,
                [=] { communicator->receive(peer, output.data, output.bytes); });
}

// The real library would take these with a communicator of the stand-in.
#define STAND_IN_MISSING_IN_NCCL(name) \
  Result name() { return missingInNccl(#name); }
STAND_IN_MISSING_IN_NCCL(ncclCommMemStats)
STAND_IN_MISSING_IN_NCCL(ncclCommShrink)
STAND_IN_MISSING_IN_NCCL(ncclCommSplit)
STAND_IN_MISSING_IN_NCCL(ncclGather)
STAND_IN_MISSING_IN_NCCL(ncclGatherConfig)

}  // extern "C"
