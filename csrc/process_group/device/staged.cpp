#include "process_group/device/staged.hpp"

#include <ATen/EmptyTensor.h>
#include <ATen/MemoryOverlap.h>
#include <ATen/core/grad_mode.h>
#include <c10/core/InferenceMode.h>
#include <c10/core/impl/VirtualGuardImpl.h>
#include <c10/util/Exception.h>

#include <algorithm>

#include "process_group/device/pinned_pool.hpp"
#include "process_group/torch_compat.hpp"

namespace papilio::pg {

namespace {

// CUDA forbids most of what is needed here while a graph is recorded, and a graph that is replayed
// would not pass by the host.
void requireNoCapture(c10::Device device) {
  const c10::impl::VirtualGuardImpl guard(device.type());
  TORCH_CHECK_NOT_IMPLEMENTED(
      !compat::isCapturing(guard, guard.getStream(device)),
      "papilio: this collective can not be captured in a graph (the current stream of ", device,
      " is being captured), because the host has to repeat it after a fault; issue it outside of "
      "the graph, or in a group whose description marks it as sharded");
}

// torch copies none of its narrowest types, which have no meaning to it: as bytes it does.
at::Tensor copyable(const at::Tensor& tensor) {
  const bool narrow = tensor.element_size() == 1 && !tensor.is_complex();
  return narrow ? tensor.detach().view(at::kByte) : tensor.detach();
}

void copyElements(const at::Tensor& from, const at::Tensor& to) {
  copyable(to).copy_(copyable(from), /*non_blocking=*/true);
}

}  // namespace

bool isStageable(c10::DeviceType type) { return type == c10::kCUDA || type == c10::kPrivateUse1; }

bool isPlain(const at::Tensor& tensor) {
  return tensor.is_contiguous() && !tensor.is_conj() && !tensor.is_neg();
}

void requireApart(const at::Tensor& output) {
  TORCH_CHECK_VALUE(at::has_internal_overlap(output) != at::MemOverlap::Yes,
                    "papilio: a tensor of shape ", output.sizes(), " and strides ",
                    output.strides(),
                    " can not take a result: some of its elements share their memory; pass a "
                    "clone()");
}

at::Tensor Staged::add(const at::Tensor& tensor, bool in, bool out) {
  if (out) requireApart(tensor);
  if (tensor.device().is_cpu()) {
    on_host_ = true;
    TORCH_CHECK_VALUE(!device_, "papilio: a collective with tensors on cpu and on ", *device_,
                      "; move them to one device");
    if (isPlain(tensor)) return tensor;
    pairs_.push_back(
        {tensor, at::empty(tensor.sizes(), tensor.options().requires_grad(false)), in, out});
    return pairs_.back().host;
  }
  requireDevice(tensor.device());
  const c10::InferenceMode writable_by_other_threads(false);
  auto host = stagingMemoryFor(tensor);
  pairs_.push_back({tensor, host, in, out});
  return host;
}

void Staged::requireDevice(c10::Device device) {
  TORCH_CHECK_VALUE(!on_host_ && device_.value_or(device) == device,
                    "papilio: a collective with tensors on ",
                    on_host_ ? c10::Device(c10::kCPU) : *device_, " and on ", device,
                    "; move them to one device");
  if (!device_) requireNoCapture(device);
  device_ = device;
}

void Staged::inOutLater(const at::Tensor& tensor) {
  requireApart(tensor);
  requireDevice(tensor.device());
  pairs_.push_back({tensor, {}, true, true});
}

const at::Tensor& Staged::onHost() {
  Pair& pair = pairs_.front();
  // Earlier calls soon return their memory, unless they wait for this one.
  if (!pair.host.defined()) pair.host = stagingMemoryFor(pair.tensor, 2s);
  return pair.host;
}

Staged::Tensors Staged::hostsOf(Tensors tensors) const {
  for (at::Tensor& tensor : tensors) {
    const auto replaces = [&](const Pair& pair) { return pair.tensor.is_same(tensor); };
    const auto found = std::find_if(pairs_.rbegin(), pairs_.rend(), replaces);
    if (found != pairs_.rend()) tensor = found->host;
  }
  return tensors;
}

Staged::Extent Staged::extentOf(const at::Tensor& tensor, bool written) {
  if (tensor.numel() == 0) return {0, 0, written};
  const auto start = reinterpret_cast<std::uintptr_t>(tensor.const_data_ptr());
  const auto bytes =
      at::detail::computeStorageNbytes(tensor.sizes(), tensor.strides(), tensor.itemsize());
  return {start, start + bytes, written};
}

std::vector<Staged::Extent> Staged::extents() const {
  std::vector<Extent> out;
  for (const Pair& pair : pairs_) out.push_back(extentOf(pair.tensor, pair.out));
  return out;
}

Staged::Tensors Staged::in(const Tensors& tensors) {
  Tensors hosts;
  for (const auto& tensor : tensors) hosts.push_back(in(tensor));
  return hosts;
}

Staged::Tensors Staged::out(const Tensors& tensors) {
  Tensors hosts;
  for (const auto& tensor : tensors) hosts.push_back(out(tensor));
  return hosts;
}

void Staged::keepOutputs() {
  for (auto& pair : pairs_) pair.in = true;
}

void Staged::copyIn() const {
  if (pairs_.empty()) return;
  const at::NoGradGuard no_grad;
  for (const auto& pair : pairs_) {
    if (pair.in) copyElements(pair.tensor, pair.host);
  }
}

void Staged::copyOut() const {
  const at::NoGradGuard no_grad;
  for (const auto& pair : pairs_) {
    // Those that were made in this mode take nothing outside of it.
    const c10::InferenceMode as_made(pair.tensor.is_inference());
    if (pair.out) copyElements(pair.host, pair.tensor);
  }
}

}  // namespace papilio::pg
