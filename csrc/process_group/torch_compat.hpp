// The differences between the C++ interfaces of the supported versions of torch. Each is detected
// as a feature, because releases remove interfaces as well as add them.
#pragma once

#include <c10/core/impl/VirtualGuardImpl.h>
#include <torch/csrc/distributed/c10d/Backend.hpp>
#include <torch/csrc/distributed/c10d/Work.hpp>

#include <chrono>
#include <cstdint>
#include <functional>
#include <vector>

#include "process_group/device/capture_mode.hpp"

namespace papilio::pg::compat {

using AbortHook = std::function<void()>;
// The versions that renamed this type keep the former name as an alias.
using PreMulSumSupplement = c10d::NCCLPreMulSumSupplement;

template <class Base>
struct CompletionHookOf {
  struct Arguments {
    std::uint64_t completionKey;
    float duration_ms;
  };
  using Type = std::function<void(const Arguments&)>;
};
template <class Base>
  requires requires { &Base::registerCompletionHook; }
struct CompletionHookOf<Base> {
  template <class Hook>
  static Hook parameterOf(void (Base::*)(std::int64_t, Hook));
  using Type = decltype(parameterOf(&Base::registerCompletionHook));
};
using CompletionHook = CompletionHookOf<c10d::Backend>::Type;

template <class Guard>
bool isCapturing(const Guard& guard, const c10::Stream& stream) {
  if constexpr (requires { guard.isStreamCapturing(stream); }) {
    return guard.isStreamCapturing(stream);
  } else {
    return stream.device().is_cuda() && isCudaStreamCapturing(stream.native_handle());
  }
}

template <class Backend, class... Arguments>
auto reduceScatterSingle(Backend& backend, Arguments&... arguments) {
  if constexpr (requires { backend.reduce_scatter_single(arguments...); }) {
    return backend.reduce_scatter_single(arguments...);
  } else {
    return backend._reduce_scatter_base(arguments...);
  }
}

template <class Backend, class... Arguments>
auto allGatherSingle(Backend& backend, Arguments&... arguments) {
  if constexpr (requires { backend.all_gather_single(arguments...); }) {
    return backend.all_gather_single(arguments...);
  } else {
    return backend._allgather_base(arguments...);
  }
}

template <class Backend, class... Arguments>
auto allToAllSingle(Backend& backend, Arguments&... arguments) {
  if constexpr (requires { backend.all_to_all_single(arguments...); }) {
    return backend.all_to_all_single(arguments...);
  } else {
    return backend.alltoall_base(arguments...);
  }
}

template <class Backend, class... Arguments>
auto reduceScatterSingleCoalesced(Backend& backend, Arguments&... arguments) {
  if constexpr (requires { backend.reduce_scatter_single_coalesced(arguments...); }) {
    return backend.reduce_scatter_single_coalesced(arguments...);
  } else {
    return backend.reduce_scatter_tensor_coalesced(arguments...);
  }
}

template <class Backend, class... Arguments>
auto allGatherSingleCoalesced(Backend& backend, Arguments&... arguments) {
  if constexpr (requires { backend.all_gather_single_coalesced(arguments...); }) {
    return backend.all_gather_single_coalesced(arguments...);
  } else {
    return backend.allgather_into_tensor_coalesced(arguments...);
  }
}

// The following classes declare the virtual functions that only some versions have. Each overrides
// torch's function where that exists, and is never called by torch otherwise.
// NOLINTBEGIN(modernize-use-override)

struct Options : c10d::Backend::Options {
  using c10d::Backend::Options::Options;
  virtual c10::intrusive_ptr<c10d::Backend::Options> clone() const = 0;
};

class Work : public c10d::Work {
 public:
  using c10d::Work::Work;
  virtual std::chrono::milliseconds getTimeout() const { return c10d::kUnsetTimeout; }
  virtual std::uint64_t getCompletionKey() const = 0;
  virtual bool hasFutureResult() const { return true; }
};

class Backend : public c10d::Backend {
 public:
  using c10d::Backend::Backend;
  virtual bool supportsAbortHooks() const { return true; }
  virtual void registerAbortHook(std::int64_t id, AbortHook hook) = 0;
  virtual void unregisterAbortHook(std::int64_t id) = 0;
  virtual bool supportsCompletionHooks() const { return true; }
  virtual void registerCompletionHook(std::int64_t id, CompletionHook hook) = 0;
  virtual void unregisterCompletionHook(std::int64_t id) = 0;
  virtual bool collectivesTimingEnabled() const = 0;
  virtual void addEphemeralTimeout(const std::chrono::milliseconds& by) = 0;

  // torch 2.16 has renamed these, and deprecates the names under which earlier versions call them.
  using WorkPtr = c10::intrusive_ptr<c10d::Work>;
  using Tensors = std::vector<at::Tensor>;
  using Splits = std::vector<std::int64_t>;
  virtual WorkPtr all_gather_single(at::Tensor& out, at::Tensor& in,
                                    const c10d::AllgatherOptions& opts) = 0;
  virtual WorkPtr _allgather_base(at::Tensor& out, at::Tensor& in,
                                  const c10d::AllgatherOptions& opts) {
    return all_gather_single(out, in, opts);
  }
  virtual WorkPtr all_gather_single_coalesced(Tensors& out, Tensors& in,
                                              const c10d::AllgatherOptions& opts) = 0;
  virtual WorkPtr allgather_into_tensor_coalesced(Tensors& out, Tensors& in,
                                                  const c10d::AllgatherOptions& opts) {
    return all_gather_single_coalesced(out, in, opts);
  }
  virtual WorkPtr gather_single(at::Tensor& out, at::Tensor& in,
                                const c10d::GatherOptions& opts) = 0;
  virtual WorkPtr gather_into_tensor(at::Tensor& out, at::Tensor& in,
                                     const c10d::GatherOptions& opts) {
    return gather_single(out, in, opts);
  }
  virtual WorkPtr reduce_scatter_single(at::Tensor& out, at::Tensor& in,
                                        const c10d::ReduceScatterOptions& opts) = 0;
  virtual WorkPtr _reduce_scatter_base(at::Tensor& out, at::Tensor& in,
                                       const c10d::ReduceScatterOptions& opts) {
    return reduce_scatter_single(out, in, opts);
  }
  virtual WorkPtr reduce_scatter_single_coalesced(Tensors& out, Tensors& in,
                                                  const c10d::ReduceScatterOptions& opts) = 0;
  virtual WorkPtr reduce_scatter_tensor_coalesced(Tensors& out, Tensors& in,
                                                  const c10d::ReduceScatterOptions& opts) {
    return reduce_scatter_single_coalesced(out, in, opts);
  }
  virtual WorkPtr all_to_all_single(at::Tensor& out, at::Tensor& in, Splits& out_splits,
                                    Splits& in_splits, const c10d::AllToAllOptions& opts) = 0;
  virtual WorkPtr alltoall_base(at::Tensor& out, at::Tensor& in, Splits& out_splits,
                                Splits& in_splits, const c10d::AllToAllOptions& opts) {
    return all_to_all_single(out, in, out_splits, in_splits, opts);
  }

 protected:
  // Only reconfigure() changes rank and size. They are constants in the versions without it.
  void setRankAndSize([[maybe_unused]] int rank, [[maybe_unused]] int size) {
#ifdef C10D_BACKEND_HAS_RECONFIGURE
    rank_ = rank;
    size_ = size;
#endif
  }
};

// NOLINTEND(modernize-use-override)

}  // namespace papilio::pg::compat
