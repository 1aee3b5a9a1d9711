#include "slices/workload.hpp"

#include <algorithm>
#include <cmath>
#include <cstring>
#include <numeric>

#include "core/hash.hpp"
#include "engine/kernels/kernels.hpp"

namespace papilio::slices::testing {

namespace {

using engine::testing::loadFloating;
using engine::testing::storeFloating;

// A number between -1 and 1.
double uniformOf(std::uint64_t hash) { return static_cast<double>(hash >> 11) * 0x1p-52 - 1; }

Bytes inputOf(const Call& call, Values values, Rank rank, std::uint64_t seed) {
  const std::uint64_t own_seed = hashCombine(seed, rank.value);
  if (values == Values::special) {
    return engine::testing::randomFloating(call.dtype, call.numel, static_cast<unsigned>(own_seed),
                                           true);
  }
  Bytes input(call.numel * elementSize(call.dtype));
  for (std::uint64_t index = 0; index < call.numel; ++index) {
    const std::uint64_t hash = mix64(own_seed + index);
    double value = uniformOf(hash);
    if (values == Values::integers) value = static_cast<double>(hash % 31) - 15;
    if (values == Values::subnormal) value *= 1e-39;
    if (values == Values::overflowing) value *= 3e38;
    if (values == Values::cancelling) {
      value = value / 100 + (rank.value % 2 == 0 ? 3e4 : -3e4) * uniformOf(mix64(seed + index));
    }
    storeFloating(call.dtype, input.data(), index, value);
  }
  return input;
}

DType wideTypeOf(DType dtype) { return dtype == DType::float64 ? dtype : DType::float32; }

std::string describe(Rank rank, std::size_t call) {
  return "call " + std::to_string(call) + " of rank " + std::to_string(rank.value);
}

}  // namespace

fault::Nodes nodesWith(const NodeSizes& sizes, bool interleaved) {
  fault::Nodes nodes(sizes.size());
  const std::uint32_t ranks = std::accumulate(sizes.begin(), sizes.end(), 0U);
  std::size_t node = 0;
  for (Rank rank{0}; rank.value < ranks; ++rank.value) {
    while (nodes[node].ranks.count() == sizes[node]) node = (node + 1) % nodes.size();
    nodes[node].ranks.insert(rank);
    nodes[node].weight += 1;
    if (interleaved) node = (node + 1) % nodes.size();
  }
  return nodes;
}

Cluster::Cluster(const NodeSizes& sizes, std::uint64_t seed, Timing when)
    : timing(when), nodes(nodesWith(sizes, seed % 2 == 1)) {
  constexpr float kWeights[] = {1, 0.5F, 2, 3, 1.5F};
  ranks = fault::AttemptPlan{nodes}.members().ranks();
  launches.resize(ranks.size());
  for (const Rank rank : ranks) {
    weights.push_back(seed % 3 == 0 ? 1 : kWeights[hashCombine(seed, rank.value) % 5]);
    devices.emplace_back(timing, 1 + rank.value % 2);
  }
  for (fault::Node& node : nodes) {
    node.weight = 0;
    node.ranks.forEach([&](Rank rank) { node.weight += weights[rank.value]; });
  }
}

// An all-gather reads its input as early as NCCL may, and all outputs are written as late.
struct Workload::Member final : NodeCollectives {
  Member(Workload& owner, Rank rank)
      : workload(owner),
        plan(owner.cluster_.nodes, rank),
        node(plan.nodes()[plan.node()].ranks.ranks()),
        launches(owner.cluster_.launches[rank.value]),
        scatter_limit(owner.calls_.size()) {}

  void scatterAll() override {
    const std::lock_guard lock(workload.mutex_);
    has_scattered = true;
    launches.push_back({&workload, 0});
  }

  std::size_t scattered() override {
    const std::lock_guard lock(workload.mutex_);
    catchUp();
    return scatters_ended;
  }

  void gatherNext() override {
    const std::lock_guard lock(workload.mutex_);
    const Tensor& tensor = entries.at(slices.size()).tensor;
    const Elements own = tensor.at(plan.slice(tensor.numel));
    slices.emplace_back(own.data, own.data + own.range.size() * elementSize(own.dtype));
    launches.push_back({&workload, slices.size()});
    workload.launched_.notify_all();
  }

  std::size_t gathered() override {
    const std::lock_guard lock(workload.mutex_);
    catchUp();
    return gathers_ended;
  }

  void catchUp() {
    while (workload.cluster_.timing == Timing::immediate && workload.finish(*this)) {
    }
  }

  Workload& workload;
  const Plan plan;
  const std::vector<Rank> node;
  std::vector<Launch>& launches;
  std::size_t scatter_limit;
  bool has_scattered = false;
  std::size_t scatters_ended = 0;
  std::size_t gathers_ended = 0;
  // These are by call.
  std::vector<Bytes> inputs;
  std::vector<Bytes> copies;  // what GpuBuffers::fill() makes of the inputs
  std::vector<BatchEntry> entries;
  std::vector<Bytes> slices;  // the inputs of the all-gathers that were launched
};

Workload::Workload(Cluster& cluster, std::vector<Call> calls, Values values, std::uint64_t seed)
    : cluster_(cluster), calls_(std::move(calls)), seed_(seed), random_(seed) {
  for (const Rank rank : cluster.ranks) {
    Member& member = *members_.emplace_back(std::make_unique<Member>(*this, rank));
    for (const Call& call : calls_) addCall(member, call, values);
  }
}

Workload::~Workload() = default;

void Workload::addCall(Member& member, const Call& call, Values values) {
  const Rank rank = member.plan.me();
  const std::uint64_t seed = hashCombine(seed_, member.entries.size());
  const Bytes& input = member.inputs.emplace_back(inputOf(call, values, rank, seed));
  const bool alone = member.node.size() == 1;
  const DType type = alone ? call.dtype : wideTypeOf(call.dtype);
  Bytes& copy = member.copies.emplace_back(member.plan.paddedSize(call.numel) * elementSize(type));
  FakeDevice& device = cluster_.devices[rank.value];
  const double times = call.op == ReduceOp::sum ? static_cast<double>(cluster_.ranks.size()) : 1;
  BatchEntry& entry = member.entries.emplace_back();
  entry.tensor = {call.dtype, call.numel, times, seed, device.allocate(copy.size())};
  if (alone) {
    std::ranges::copy(input, copy.begin());
    std::ranges::copy(copy, entry.tensor.values);
    return;
  }
  for (std::uint64_t index = 0; index < call.numel; ++index) {
    storeFloating(type, copy.data(), index,
                  loadFloating(call.dtype, input.data(), index) * cluster_.weights[rank.value]);
  }
  std::ranges::copy(copy, entry.tensor.values);
  entry.sum = device.allocate(copy.size() / member.node.size());
}

const std::vector<BatchEntry>& Workload::entries(Rank rank) const {
  return members_[rank.value]->entries;
}

NodeCollectives& Workload::collectives(Rank rank) { return *members_[rank.value]; }

bool Workload::finishCollective(Rank rank) {
  const std::lock_guard lock(mutex_);
  return finish(*members_[rank.value]);
}

void Workload::limitScatters(Rank rank, std::size_t count) {
  const std::lock_guard lock(mutex_);
  members_[rank.value]->scatter_limit = count;
}

std::size_t Workload::gathersLaunchedBy(Rank rank) const {
  const std::lock_guard lock(mutex_);
  return members_[rank.value]->slices.size();
}

bool Workload::awaitGathers(Rank rank, std::size_t count, Duration limit) {
  std::unique_lock lock(mutex_);
  return launched_.wait_for(lock, limit,
                            [&] { return members_[rank.value]->slices.size() >= count; });
}

bool Workload::finish(Member& member) {
  for (const Rank rank : member.node) {
    if (!members_[rank.value]->has_scattered) return false;
  }
  if (member.scatters_ended < member.scatter_limit) {
    scatter(member, member.scatters_ended++);
    return true;
  }
  for (const Rank rank : member.node) {
    if (members_[rank.value]->slices.size() <= member.gathers_ended) return false;
  }
  gather(member, member.gathers_ended++);
  return true;
}

void Workload::scatter(Member& member, std::size_t call) {
  const BatchEntry& entry = member.entries[call];
  const Bytes& copy = member.copies[call];
  if (member.node.size() == 1) return;
  if (std::memcmp(copy.data(), entry.tensor.values, copy.size()) != 0) {
    throw std::logic_error("the input of an unfinished reduce-scatter has changed");
  }
  const DType type = wideTypeOf(entry.tensor.dtype);
  type == DType::float64 ? sumInRandomOrder<double>(member, call)
                         : sumInRandomOrder<float>(member, call);
  const std::uint64_t numel = entry.tensor.numel;
  const ElementRange slice = member.plan.slice(numel);
  if (tamper_with_sum && slice.start < numel) {
    tamper_with_sum(member.plan.me(),
                    {type, {slice.start, std::min(slice.stop, numel)}, entry.sum});
  }
}

// Joins random pairs of partial sums, which covers rings and trees.
template <class T>
void Workload::sumInRandomOrder(const Member& member, std::size_t call) {
  const ElementRange slice = member.plan.slice(calls_[call].numel);
  std::vector<std::vector<T>> terms;
  for (const Rank rank : member.node) {
    const auto* copy = reinterpret_cast<const T*>(members_[rank.value]->copies[call].data());
    terms.emplace_back(copy + slice.start, copy + slice.stop);
  }
  while (terms.size() > 1) {
    std::swap(terms[random_() % terms.size()], terms.back());
    std::vector<T>& sum = terms[random_() % (terms.size() - 1)];
    for (std::size_t index = 0; index < sum.size(); ++index) sum[index] += terms.back()[index];
    terms.pop_back();
  }
  for (T& value : terms.front()) {
    if (flushes_subnormals && std::fpclassify(value) == FP_SUBNORMAL) value = 0;
  }
  std::memcpy(member.entries[call].sum, terms.front().data(), slice.size() * sizeof(T));
}

void Workload::gather(Member& member, std::size_t call) {
  const Tensor& tensor = member.entries[call].tensor;
  std::byte* next = tensor.values;
  for (const Rank rank : member.node) {
    next = std::ranges::copy(members_[rank.value]->slices[call], next).out;
  }
  if (tamper_with_gather && member.node.size() > 1) {
    tamper_with_gather(member.plan.me(), tensor.at({0, tensor.numel}));
  }
}

Bytes Workload::result(Rank rank, std::size_t call) const {
  const Tensor& tensor = entries(rank)[call].tensor;
  return {tensor.values, tensor.values + tensor.numel * elementSize(tensor.dtype)};
}

Bytes Workload::expected(std::size_t call) const {
  const auto [dtype, numel, op] = calls_[call];
  const double times = op == ReduceOp::sum ? static_cast<double>(cluster_.ranks.size()) : 1;
  const double over = std::accumulate(cluster_.weights.begin(), cluster_.weights.end(), 0.0);
  if (cluster_.nodes.size() == cluster_.ranks.size()) {
    std::vector<engine::ReduceInput> inputs;
    for (const Rank rank : cluster_.ranks) {
      inputs.push_back({members_[rank.value]->inputs[call].data(), cluster_.weights[rank.value]});
    }
    Bytes average(numel * elementSize(dtype));
    engine::reduceWeighted(dtype, inputs, numel, {times, over}, average.data());
    return average;
  }
  // With two bytes per element, the mean of each node is rounded before it crosses the network.
  std::vector<Bytes> means;
  std::vector<const std::byte*> terms;
  std::vector<float> weights;
  for (const fault::Node& node : cluster_.nodes) {
    const std::size_t first = terms.size();
    node.ranks.forEach([&](Rank rank) {
      terms.push_back(members_[rank.value]->inputs[call].data());
      weights.push_back(cluster_.weights[rank.value]);
    });
    if (elementSize(dtype) > 2) continue;
    means.push_back(engine::testing::weightedSum(dtype, {terms.begin() + first, terms.end()},
                                                 {weights.begin() + first, weights.end()}, numel, 1,
                                                 node.weight));
    terms.resize(first);
    terms.push_back(means.back().data());
    weights.resize(first);
    weights.push_back(static_cast<float>(node.weight));
  }
  return engine::testing::weightedSum(dtype, terms, weights, numel, times, over);
}

std::string Workload::findWrongResult() const {
  for (std::size_t call = 0; call < calls_.size(); ++call) {
    const Bytes right = expected(call);
    for (const Rank rank : cluster_.ranks) {
      const Tensor& tensor = entries(rank)[call].tensor;
      const std::uint64_t wrong =
          engine::testing::firstDifference(tensor.dtype, tensor.values, right.data(), tensor.numel);
      if (wrong == tensor.numel) continue;
      return "element " + std::to_string(wrong) + " in " + describe(rank, call);
    }
  }
  return "";
}

std::string Workload::findUnequalResult() const {
  for (std::size_t call = 0; call < calls_.size(); ++call) {
    const Bytes first = result(Rank{0}, call);
    for (const Rank rank : cluster_.ranks) {
      if (result(rank, call) != first) return describe(rank, call);
    }
  }
  return "";
}

fault::AttemptDecision judge(const Cluster& cluster, const std::vector<Totals>& totals,
                             bool drops_nonfinite) {
  fault::Votes votes;
  for (const Totals& found : totals) {
    votes.push_back({.voted = 1,
                     .confirms = 1,
                     .nonfinite = found.nonfinite,
                     .balance = found.balance,
                     .result = found.result,
                     .drift = found.drift,
                     .magnitude = found.magnitude});
  }
  return fault::judgeAttempt(votes, {.nodes = cluster.nodes, .calls = 1}, drops_nonfinite);
}

}  // namespace papilio::slices::testing
