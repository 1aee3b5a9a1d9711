// Replaces torch's CUDA operators by its CPU operators, which run on the stand-in's streams. The
// first call with given shapes runs at once, and shows the shapes of its results. Later calls are
// asynchronous and hold no reference to their tensors, like real kernels.
#include <ATen/Context.h>
#include <ATen/core/LegacyTypeDispatch.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/ops/copy_native.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/empty_strided.h>
#include <ATen/ops/from_blob.h>
#include <c10/core/impl/VirtualGuardImpl.h>
#include <c10/util/ScopeExit.h>
#include <torch/library.h>

#include <map>
#include <mutex>
#include <set>
#include <sstream>

#include "controls.hpp"

namespace {

using at::Tensor;
using c10::IValue;
using torch::jit::Stack;

constexpr int kDeviceSideAssert = 710;  // cudaErrorAssert

// Returns the value with `change` applied to each tensor in it.
IValue mapTensors(const IValue& value, const std::function<Tensor(const Tensor&)>& change) {
  if (value.isTensor()) return change(value.toTensor());
  if (value.isTensorList()) {
    c10::List<Tensor> out;
    for (const IValue& one : value.toListRef()) out.push_back(change(one.toTensor()));
    return out;
  }
  if (!value.isOptionalTensorList()) return value;
  c10::List<std::optional<Tensor>> out;
  for (const IValue& one : value.toListRef()) {
    out.push_back(one.isTensor() ? std::optional(change(one.toTensor())) : std::nullopt);
  }
  return out;
}

// A CPU tensor in the same memory, which does not own it.
Tensor aliasOf(const Tensor& tensor) {
  const auto options = at::TensorOptions(tensor.dtype());
  if (tensor.numel() == 0) return at::empty(tensor.sizes(), options);
  return at::from_blob(const_cast<void*>(tensor.const_data_ptr()), tensor.sizes(), tensor.strides(),
                       options);
}

void* currentStream(c10::Device device) {
  return c10::impl::VirtualGuardImpl(c10::kCUDA).getStream(device).native_handle();
}

void check(int error) {
  TORCH_CHECK(error == 0, "CUDA error: the device has failed (", error, ")");
}

void launchOn(c10::Device device, std::function<void()> body) {
  std::function<void()> kernel = [body = std::move(body)] {
    try {
      const at::AutoDispatchBelowADInplaceOrView below;
      body();
    } catch (const std::exception& error) {
      std::fprintf(stderr, "stand-in: device-side assert: %.400s\n", error.what());
      standInFail(kDeviceSideAssert);
    }
  };
  check(standInLaunch(currentStream(device), device.index(), &kernel));
}

// What an operator returns for arguments of given shapes.
struct Plan {
  struct Result {
    bool defined = false;
    std::optional<std::size_t> argument{};  // the tensor among the arguments that it returns
    std::vector<std::int64_t> sizes{};
    std::vector<std::int64_t> strides{};
    c10::ScalarType type{};
  };
  Stack skeleton;  // with undefined tensors
  std::vector<Result> results;
};

class Plans {
 public:
  // The first launch of an operator loads its kernel.
  const Plan* find(const std::string& name, const std::string& key) {
    std::unique_lock lock(mutex_);
    const auto found = plans_.find(key);
    const Plan* plan = found == plans_.end() ? nullptr : &found->second;
    const bool first = loaded_.insert(name).second;
    lock.unlock();
    if (first) standInLoadKernel();
    return plan;
  }
  void add(const std::string& key, Plan plan) {
    const std::lock_guard lock(mutex_);
    plans_.emplace(key, std::move(plan));
  }

 private:
  std::mutex mutex_;
  std::map<std::string, Plan> plans_;
  std::set<std::string> loaded_;
};

// One call of an operator, with its arguments moved to the CPU.
class Call {
 public:
  Call(const c10::OperatorHandle& op, Stack& stack) : op_(op), stack_(stack) {
    const std::size_t count = op.schema().arguments().size();
    key_ << name() << op.schema().overload_name();
    for (const IValue& value : torch::jit::last(stack, count)) arguments_.push_back(onCpu(value));
    torch::jit::drop(stack, count);
    if (!device_ || !device_->has_index())
      device_ = c10::impl::VirtualGuardImpl(c10::kCUDA).getDevice();
  }

  void run() {
    static auto* plans = new Plans;
    if (const Plan* plan = plans->find(name(), key_.str())) return launch(*plan);
    if (name() == "aten::fill_") return launch({{Tensor()}, {{true, 0}}});
    if (auto plan = runNow()) plans->add(key_.str(), std::move(*plan));
  }

 private:
  const std::string& name() const { return op_.schema().name(); }
  bool nameHas(const char* part) const { return name().find(part) != std::string::npos; }

  IValue onCpu(const IValue& value) {
    if (value.isGenerator()) {
      generator_ = value.toGenerator();
      return {};
    }
    if (value.isDevice()) {
      device_ = device_.value_or(value.toDevice());
      return c10::Device(c10::kCPU);
    }
    const bool shapes = value.isIntList() || value.isSymIntList() || value.isInt() ||
                        value.isBool() || value.isString();
    shapes ? key_ << value << ',' : key_ << value.tagKind();
    return mapTensors(value, [this](const Tensor& tensor) { return onCpu(tensor); });
  }

  Tensor onCpu(const Tensor& tensor) {
    key_ << '|';
    if (!tensor.defined()) return tensor;
    key_ << tensor.sizes() << tensor.strides() << tensor.scalar_type();
    if (tensor.is_cpu()) {
      TORCH_CHECK(tensor.dim() == 0 || nameHas("index") || nameHas("_foreach_"),
                  "Expected all tensors to be on the same device, but ", name(),
                  " got cuda and cpu");
      return tensor.unsafeGetTensorImpl()->is_wrapped_number() ? tensor : tensor.detach().clone();
    }
    TORCH_CHECK(device_.value_or(tensor.device()) == tensor.device(),
                "Expected all tensors to be on the same device, but ", name(), " got ", *device_,
                " and ", tensor.device());
    device_ = tensor.device();
    originals_.push_back(tensor);
    return aliases_.emplace_back(aliasOf(tensor));
  }

  Tensor make(const Plan::Result& result) const {
    if (!result.defined) return {};
    if (result.argument) return originals_[*result.argument];
    return at::empty_strided(result.sizes, result.strides,
                             at::TensorOptions(*device_).dtype(result.type));
  }

  void launch(const Plan& plan) {
    std::vector<Tensor> targets;
    for (const IValue& value : plan.skeleton) {
      stack_.push_back(mapTensors(value, [&](const Tensor& /*undefined*/) {
        const Plan::Result& result = plan.results[targets.size()];
        Tensor out = make(result);
        targets.push_back(result.defined && !result.argument ? aliasOf(out) : Tensor());
        return out;
      }));
    }
    launchOn(*device_, [op = op_, values = arguments_, targets]() mutable {
      op.callBoxed(&values);
      auto target = targets.begin();
      for (const IValue& value : values) {
        mapTensors(value, [&](const Tensor& made) {
          if (target->defined()) target->copy_(made);
          return *target++;
        });
      }
    });
  }

  // The numbers depend on the seed and the offset of the CUDA generator.
  void callWithGenerator() {
    at::Generator own = generator_.value_or(at::globalContext().defaultGenerator(*device_));
    at::Generator cpu = at::globalContext().defaultGenerator(c10::kCPU);
    const auto restore =
        c10::make_scope_exit([&, state = cpu.get_state()] { cpu.set_state(state); });
    cpu.set_current_seed(own.current_seed() * 1000003 + own.get_offset());
    own.set_offset(own.get_offset() + 4);
    op_.callBoxed(&arguments_);
  }

  // Returns whether an `out` argument has got another size.
  bool copyResized() {
    bool any = false;
    for (std::size_t i = 0; i < aliases_.size(); ++i) {
      if (aliases_[i].sizes() == originals_[i].sizes()) continue;
      aliasOf(originals_[i].resize_(aliases_[i].sizes())).copy_(aliases_[i]);
      any = true;
    }
    return any;
  }

  Plan::Result describe(const Tensor& made) const {
    if (!made.defined()) return {};
    const Tensor dense = made.is_non_overlapping_and_dense() ? made : made.contiguous();
    Plan::Result out{true, {}, made.sizes().vec(), dense.strides().vec(), made.scalar_type()};
    for (std::size_t i = 0; i < aliases_.size(); ++i) {
      if (made.is_same(aliases_[i]) && op_.schema().is_mutable()) out.argument = i;
    }
    return out;
  }

  // Returns a plan if later calls can do without waiting.
  std::optional<Plan> runNow() {
    check(standInDrain(currentStream(*device_), device_->index()));
    const at::AutoDispatchBelowADInplaceOrView below;
    const bool random = op_.hasTag(at::Tag::nondeterministic_seeded);
    random ? callWithGenerator() : op_.callBoxed(&arguments_);
    bool repeatable = !copyResized() && !random && !nameHas("unique") &&
                      !op_.hasTag(at::Tag::dynamic_output_shape) &&
                      !op_.hasTag(at::Tag::data_dependent_output);
    Plan plan;
    for (const IValue& value : arguments_) {
      repeatable = repeatable && (value.isTensor() || value.isTensorList());
      plan.skeleton.push_back(mapTensors(value, [](const Tensor&) { return Tensor(); }));
      stack_.push_back(mapTensors(value, [&](const Tensor& made) {
        const Plan::Result& result = plan.results.emplace_back(describe(made));
        Tensor out = make(result);
        if (result.defined && !result.argument) aliasOf(out).copy_(made);
        return out;
      }));
    }
    return repeatable ? std::optional(std::move(plan)) : std::nullopt;
  }

  const c10::OperatorHandle& op_;
  Stack& stack_;
  Stack arguments_;  // after a call, its results
  std::vector<Tensor> originals_;
  std::vector<Tensor> aliases_;
  std::optional<c10::Device> device_;
  std::optional<at::Generator> generator_;
  std::ostringstream key_;
};

void runOnCpu(const c10::OperatorHandle& op, Stack* stack) { Call(op, *stack).run(); }

// Copies between the host and a device take torch's own path.
Tensor& copy(Tensor& to, const Tensor& from, bool non_blocking) {
  if (!to.is_cuda() || !from.is_cuda()) return at::native::copy_(to, from, non_blocking);
  launchOn(to.device(), [target = aliasOf(to), source = aliasOf(from)] { target.copy_(source); });
  return to;
}

bool launchesKernels(const c10::OperatorHandle& op) {
  static const std::set<std::string> others{"aten::_efficientzerotensor",
                                            "aten::_fused_sdp_choice",
                                            "aten::_local_scalar_dense",
                                            "aten::_pin_memory",
                                            "aten::as_strided_",
                                            "aten::copy_",
                                            "aten::empty",
                                            "aten::empty_strided",
                                            "aten::is_pinned",
                                            "aten::is_set_to",
                                            "aten::record_stream",
                                            "aten::resize_",
                                            "aten::set_"};
  const auto& returns = op.schema().returns();
  const bool is_view =
      !returns.empty() && returns[0].alias_info() != nullptr && !returns[0].alias_info()->isWrite();
  return op.schema().name().starts_with("aten::") && !others.contains(op.schema().name()) &&
         op.hasKernelForDispatchKey(c10::DispatchKey::CUDA) && !is_view;
}

struct IgnoreWarnings : c10::WarningHandler {
  void process(const c10::Warning& /*warning*/) override {}
};

}  // namespace

extern "C" void standInReplaceOperators() {
  IgnoreWarnings of_overriding;
  const c10::WarningUtils::WarningHandlerGuard quiet(&of_overriding);
  auto* library =
      new torch::Library(torch::Library::IMPL, "aten", c10::DispatchKey::CUDA, __FILE__, __LINE__);
  for (const auto& name : c10::Dispatcher::singleton().getAllOpNames()) {
    const auto op = c10::Dispatcher::singleton().findSchema(name);
    if (!op || !launchesKernels(*op)) continue;
    library->impl(c10::toString(name).c_str(),
                  torch::CppFunction::makeFromBoxedFunction<&runOnCpu>());
  }
  library->impl("copy_", &copy);
  at::globalContext().setUserEnabledCuDNN(false);
  at::globalContext().setSDPUseFlash(false);
  at::globalContext().setSDPUseMemEfficient(false);
  at::globalContext().setSDPUseCuDNN(false);
}
