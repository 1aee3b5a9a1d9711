// One batch on all ranks: its inputs, its buffers, a fake of NCCL and the expected results.
#pragma once

#include <condition_variable>
#include <random>

#include "engine/oracle.hpp"
#include "slices/attempt.hpp"
#include "slices/fake_device.hpp"

namespace papilio::slices::testing {

using engine::testing::Bytes;
using NodeSizes = std::vector<std::uint32_t>;

inline constexpr DType kFloatingTypes[] = {DType::float16, DType::bfloat16, DType::float32,
                                           DType::float64};

// Interleaved ranks are dealt out to the nodes in turn. All weights are 1.
fault::Nodes nodesWith(const NodeSizes& sizes, bool interleaved = false);

class Workload;
// The reduce-scatters of a batch have the number 0, and its all-gathers follow.
using Launch = std::pair<const Workload*, std::size_t>;

struct Cluster {
  // The seed decides whether the ranks are interleaved, and which weights they have.
  Cluster(const NodeSizes& sizes, std::uint64_t seed, Timing timing);

  const Timing timing;
  fault::Nodes nodes;
  std::vector<Rank> ranks;
  std::vector<float> weights;  // by rank; small integers and halves of them
  std::deque<FakeDevice> devices;
  std::vector<std::vector<Launch>> launches;  // by rank
};

struct Call {
  DType dtype;
  std::uint64_t numel;
  ReduceOp op = ReduceOp::avg;
};

enum class Values : std::uint8_t {
  integers,    // their sums are exact in any order
  random,      // finite, with all bits in use
  special,     // NaN, Inf, signed zeros and extreme values among random ones
  cancelling,  // neighbouring ranks have nearly opposite values
  subnormal,
  overflowing,
};

// Thread-safe.
class Workload {
 public:
  using Tamper = std::function<void(Rank rank, const Elements& output)>;

  Workload(Cluster& cluster, std::vector<Call> calls, Values values, std::uint64_t seed);
  ~Workload();

  const std::vector<Call>& calls() const { return calls_; }
  const std::vector<BatchEntry>& entries(Rank rank) const;
  NodeCollectives& collectives(Rank rank);
  // Ends the next collective of that rank, and returns false if that is not possible now.
  bool finishCollective(Rank rank);
  // That rank's later reduce-scatters never end.
  void limitScatters(Rank rank, std::size_t count);
  std::size_t gathersLaunchedBy(Rank rank) const;
  bool awaitGathers(Rank rank, std::size_t count, Duration limit);

  Bytes result(Rank rank, std::size_t call) const;
  // Requires Values::integers, or nodes of one rank.
  Bytes expected(std::size_t call) const;
  // Returns the first rank and call whose result is not the expected one, or an empty string.
  std::string findWrongResult() const;
  // The same for a result whose bits differ from those of rank 0.
  std::string findUnequalResult() const;

  // These get the outputs of the collectives, without their padding.
  Tamper tamper_with_sum;
  Tamper tamper_with_gather;
  bool flushes_subnormals = false;  // in the output of a reduce-scatter

 private:
  struct Member;

  void addCall(Member& member, const Call& call, Values values);
  bool finish(Member& member);
  void scatter(Member& member, std::size_t call);
  void gather(Member& member, std::size_t call);
  template <class T>
  void sumInRandomOrder(const Member& member, std::size_t call);

  Cluster& cluster_;
  const std::vector<Call> calls_;
  const std::uint64_t seed_;
  std::mt19937_64 random_;
  mutable std::mutex mutex_;
  std::condition_variable launched_;
  std::vector<std::unique_ptr<Member>> members_;  // by rank
};

// What the ranks would decide after they have found these totals.
fault::AttemptDecision judge(const Cluster& cluster, const std::vector<Totals>& totals,
                             bool drops_nonfinite = false);

}  // namespace papilio::slices::testing
