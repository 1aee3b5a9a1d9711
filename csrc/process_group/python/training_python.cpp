#include "process_group/python/training_python.hpp"

#include <pybind11/stl.h>
#include <torch/csrc/distributed/c10d/reducer.hpp>

#include <unistd.h>

#include <csignal>

#include "core/checksum.hpp"
#include "engine/kernels/weighted_sum.hpp"
#include "process_group/collectives/absences.hpp"
#include "process_group/collectives/program_state.hpp"
#include "process_group/device/gpu_hooks.hpp"
#include "process_group/device/gpu_support.hpp"

namespace papilio::pg {
namespace {

namespace py = pybind11;

template <class Key>
std::span<const Key> keysIn(const at::Tensor& keys) {
  return {static_cast<const Key*>(keys.const_data_ptr()), keys.nbytes() / sizeof(Key)};
}

std::uint64_t weightedSumOf(const at::Tensor& tensor, std::size_t start, std::size_t stop,
                            std::size_t first, const at::Tensor& columns, const at::Tensor& rows) {
  const auto words = static_cast<std::size_t>(columns.numel() * rows.numel());
  TORCH_CHECK_VALUE(tensor.is_contiguous() && tensor.is_cpu() && start <= stop &&
                        stop <= tensor.nbytes() && 4 * first + stop - start <= 4 * words,
                    "papilio: a checksum needs a contiguous CPU tensor, and a range within it");
  return engine::weightedSum(keysIn<std::byte>(tensor).subspan(start, stop - start), first,
                             keysIn<std::int32_t>(columns), keysIn<std::uint64_t>(rows));
}

std::uint32_t payloadChecksum(const at::Tensor& tensor, std::uint32_t before) {
  TORCH_CHECK_VALUE(tensor.is_contiguous() && tensor.is_cpu(),
                    "papilio: a checksum needs a contiguous CPU tensor");
  return checksum(keysIn<std::byte>(tensor), before);
}

// For the workers of a data loader. A scheduler signals all processes, but the rank still needs its
// workers for its last step. Python's handlers do not learn who has sent a signal.
void ignoreForeignSigterm() {
  struct sigaction action{};
  action.sa_flags = SA_SIGINFO | SA_RESTART;
  action.sa_sigaction = [](int, siginfo_t* info, void*) {
    if (info->si_pid == getppid()) _exit(0);
  };
  sigaction(SIGTERM, &action, nullptr);
}

// The reducer's own binding would allocate a copy of all gradients.
std::vector<std::vector<at::Tensor>> bucketParameters(const c10d::Reducer& reducer) {
  std::vector<std::vector<at::Tensor>> out;
  for (const auto& bucket : reducer.get_grad_buckets(/*return_zero_tensors=*/false)) {
    out.push_back(bucket.getParameters());
  }
  return out;
}

// The hooks live as long as the process, and so does their module.
void setGpuHooks(bool sees_gpu, py::handle module, std::vector<std::string> nvrtc,
                 std::string cache, std::string route, std::string shared_queue) {
  gpuHooks() = {
      sees_gpu,
      [module](const std::string& backend, c10::Device device) {
        const py::gil_scoped_acquire gil;
        return module.attr("identify")(backend, device.index()).cast<std::uint64_t>();
      },
      [module] {
        const py::gil_scoped_acquire gil;
        return module.attr("has_nccl_groups")().cast<bool>();
      },
      [module] {
        const py::gil_scoped_acquire gil;
        return module.attr("nccl_timeout")().cast<double>();
      },
      [module] {
        const py::gil_scoped_acquire gil;
        module.attr("before_exit")();
      },
      {std::move(nvrtc), std::move(cache)},
      std::move(route),
      std::move(shared_queue),
  };
}

// The function lives as long as the process, and so does its module.
void setPythonAdviser(py::handle advise) {
  setAdviser([advise](const std::string& group, const char* op, fault::Need need) {
    const py::gil_scoped_acquire gil;
    advise(group, op, need == fault::Need::root, fault::reasonOf(need));
  });
}

// The result can be a method. It has no Python frame, which torch.compile would try to trace.
py::object exempt(py::object function) {
  const py::cpp_function call(
      [function = std::move(function)](const py::args& args, const py::kwargs& kwargs) {
        const ExemptCalls scope;
        return function(*args, **kwargs);
      });
  return py::reinterpret_steal<py::object>(PyInstanceMethod_New(call.ptr()));
}

}  // namespace

void bindTraining(
    py::module_& m,
    py::class_<BackendPapilio, c10::intrusive_ptr<BackendPapilio>, c10d::Backend>& backend) {
  using Unlocked = py::call_guard<py::gil_scoped_release>;
  m.def("weighted_sum", &weightedSumOf, Unlocked());
  m.def("payload_checksum", &payloadChecksum, Unlocked());
  m.def("bucket_parameters", &bucketParameters, Unlocked());
  m.def("ignore_foreign_sigterm", &ignoreForeignSigterm);
  m.def("nest_update", &nestUpdate);
  m.def("failed_updates", &failedUpdates);
  m.def("substitutes_in_steps", &substitutesInSteps);
  m.def("lacked_in_setup", [] {
    std::vector<std::uint32_t> ranks;
    lackedInSetup().forEach([&](Rank rank) { ranks.push_back(rank.value); });
    return ranks;
  });
  m.def("evaluates", [] { return programState().phase == fault::Phase::evaluation; });
  m.def("mark_unmodified", &markUnmodified);
  m.def("set_iterating", &setIterating);
  m.def("on_training_mode", &onTrainingMode);
  m.def("set_adviser", &setPythonAdviser);
  m.def("exempt", &exempt);
  m.def("set_gpu_hooks", &setGpuHooks);
  py::class_<slices::KernelRate>(m, "KernelRate")
      .def_readonly("kernel", &slices::KernelRate::kernel)
      .def_readonly("bytes_per_second", &slices::KernelRate::bytes_per_second)
      .def_property_readonly("memory", [](const slices::KernelRate& rate) {
        return rate.input == slices::Place::device ? "device" : "pinned";
      });
  m.def("check_kernels", &checkKernels, Unlocked());
  m.def("try_gpu_direct", &tryGpuDirect, Unlocked());
  m.def("set_obstacle_of_trial", &setObstacleOfTrial);
  m.def("obstacle_to_gpu_direct", &obstacleToGpuDirect, Unlocked());
  m.def("await_gpu_calls", &BackendPapilio::awaitGpuCalls, Unlocked());
  m.def("exit_for_device", &exitForDevice, Unlocked());
  m.def("device_caught_up", [] { return toSeconds(deviceCaughtUp().load().time_since_epoch()); });
  backend.def("_watch_device", &BackendPapilio::watchDevice, Unlocked());
}

}  // namespace papilio::pg
