#include "process_group/device/host_self_test.hpp"

#include <algorithm>

namespace papilio::pg {

// The first use of one of torch's kernels waits for all work of the program. None runs between the
// collectives, because the other ranks would time out meanwhile.
bool HostSelfTest::givesRightSums() const {
  constexpr std::int64_t kLargest = 8 << 20;  // DDP's buckets have fewer elements
  const auto patternOf = [&](std::int64_t count) {
    return at::arange(count, at::TensorOptions(device).dtype(at::kInt))
        .remainder_(251)
        .to(at::kFloat);
  };
  struct Turn {
    at::Tensor values;
    at::Tensor gathered;
  };
  std::vector<Turn> turns;
  for (std::int64_t count = std::min(numel, kLargest); count >= 1024; count /= 8) {
    const at::Tensor values = patternOf(count / size * size).add_(rank);
    turns.push_back({values, slices ? at::zeros_like(values) : values});
  }
  for (const auto& [values, gathered] : turns) {
    if (slices) {
      const at::Tensor own = gathered.chunk(size)[static_cast<std::size_t>(rank)];
      run(HostCollective::reduce_scatter, {own, values});
      run(HostCollective::all_gather, {gathered.view(at::kByte), own.view(at::kByte)});
    }
    run(HostCollective::all_reduce, {values});
  }
  return std::ranges::all_of(turns, [&](const Turn& turn) {
    const at::Tensor sum = patternOf(turn.values.numel()).mul_(size).add_(size * (size - 1) / 2);
    return turn.values.equal(sum) && turn.gathered.equal(sum);
  });
}

// The program's work can delay any one of the sums, so the fastest counts.
Duration HostSelfTest::time() const {
  constexpr int kTurns = 5;
  const at::Tensor zeros =
      at::zeros({kTimedBytes / 4}, at::TensorOptions(device).dtype(at::kFloat));
  Duration best = Duration::max();
  for (int turn = 0; turn < kTurns; ++turn) {
    const auto began = std::chrono::steady_clock::now();
    run(HostCollective::all_reduce, {zeros});
    best = std::min<Duration>(best, std::chrono::steady_clock::now() - began);
  }
  return best;
}

}  // namespace papilio::pg
