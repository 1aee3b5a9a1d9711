// Contiguous host memory in the place of other tensors: the engine reads and writes nothing else. A
// contiguous CPU tensor stands for itself; any other one gets memory of its shape (pinned_pool.hpp,
// for a tensor on a device), filled before the collective and copied back after it. So elements
// meet by their index, whatever strides each rank's tensor has. Nothing here waits for a device.
#pragma once

#include <ATen/ATen.h>

#include <cstdint>
#include <optional>
#include <vector>

namespace papilio::pg {

class Staged {
 public:
  using Tensors = std::vector<at::Tensor>;

  // What to give to the engine in the place of a tensor: that it reads, that it writes (all of it,
  // or nothing is defined), or both. All tensors of one collective are on one device, and no two
  // elements of an output in one place: ValueError otherwise. NotImplementedError while the current
  // stream of the device is captured in a graph.
  at::Tensor in(const at::Tensor& tensor) { return add(tensor, true, false); }
  at::Tensor out(const at::Tensor& tensor) { return add(tensor, false, true); }
  at::Tensor inOut(const at::Tensor& tensor) { return add(tensor, true, true); }
  // As inOut() for the only tensor of a collective, but it gets its memory from onHost(). The host
  // runs far ahead of a GPU, so most calls under way need none yet, and with NCCL they never do.
  void inOutLater(const at::Tensor& tensor);
  Tensors in(const Tensors& tensors);
  Tensors out(const Tensors& tensors);
  // What is only written keeps its contents where the collective writes nothing.
  void keepOutputs();
  // No tensor, but it begins after what is in the current stream of that device.
  void follow(c10::Device device) { device_ = device; }

  // Does it hold anything that has to be copied?
  bool empty() const { return pairs_.empty(); }
  // Nullopt: all of it is on the CPU.
  std::optional<c10::Device> device() const { return device_; }
  // Of a collective with one tensor.
  const at::Tensor& onDevice() const { return pairs_.front().tensor; }
  const at::Tensor& onHost();
  // What the engine uses in the place of each of these; undefined where there is nothing yet.
  Tensors hostsOf(Tensors tensors) const;

  // The addresses between a tensor's first and last byte.
  struct Extent {
    std::uintptr_t start;
    std::uintptr_t stop;
    bool written;
  };
  std::vector<Extent> extents() const;
  static Extent extentOf(const at::Tensor& tensor, bool written);

  // Enqueued on the current stream of the device, if there is one.
  void copyIn() const;
  void copyOut() const;

 private:
  struct Pair {
    at::Tensor tensor;
    at::Tensor host;
    bool in;
    bool out;
  };
  at::Tensor add(const at::Tensor& tensor, bool in, bool out);
  void requireDevice(c10::Device device);

  std::vector<Pair> pairs_;
  std::optional<c10::Device> device_;
  bool on_host_ = false;
};

// No two elements of an output in one place: ValueError otherwise.
void requireApart(const at::Tensor& output);
// Do its elements lie one after the other, as they are?
bool isPlain(const at::Tensor& tensor);

// Whether Papilio can stage tensors of that type of device.
bool isStageable(c10::DeviceType type);

}  // namespace papilio::pg
