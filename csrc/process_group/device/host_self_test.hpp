// The test of a new communicator. Broken peer-to-peer access between GPUs hangs, or gives wrong
// values without an error. The test also connects NCCL's algorithms, whose first use may take
// longer than a sum is allowed.
#pragma once

#include <ATen/ATen.h>

#include <functional>
#include <vector>

#include "core/time.hpp"

namespace papilio::pg {

enum class HostCollective : std::uint8_t { all_reduce, reduce_scatter, all_gather };

struct HostSelfTest {
  c10::Device device;
  int rank;
  int size;
  std::int64_t numel;  // of the largest call
  bool slices;         // it includes reduce-scatters and all-gathers
  // Returns when the call has ended. The output is the first tensor.
  std::function<void(HostCollective, std::vector<at::Tensor>)> run;

  static constexpr std::int64_t kTimedBytes = 32 << 20;

  bool givesRightSums() const;
  Duration time() const;  // of a sum of kTimedBytes
};

}  // namespace papilio::pg
