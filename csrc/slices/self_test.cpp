#include "slices/self_test.hpp"

#include <algorithm>
#include <cmath>
#include <cstring>

#include "core/hash.hpp"
#include "engine/kernels/kernels.hpp"
#include "slices/waiting.hpp"

namespace papilio::slices {

namespace {

constexpr std::size_t kTestBytes = 2 * kStripeBytes;

// A buffer on the device and one on the host, which are not released while a stream uses them.
class Workbench {
 public:
  explicit Workbench(Device& gpu)
      : device(leaseOf(gpu, kTestBytes, Place::device)),
        host(leaseOf(gpu, kTestBytes, Place::pinned)),
        outgoing(gpu.newStream()),
        incoming(gpu.newStream()) {}

  ~Workbench() {
    try {
      drain(*outgoing);
      drain(*incoming);
    } catch (const DeviceError&) {  // NOLINT(bugprone-empty-catch): nothing runs on a failed GPU
    }
  }

  static Lease leaseOf(Device& gpu, std::size_t bytes, Place place) {
    Lease lease = gpu.blocks().lease(bytes, place);
    if (!lease) {
      throw OutOfMemory(place == Place::device ? "there is no GPU memory for its buffers"
                                               : "there is no pinned memory for its buffers");
    }
    return lease;
  }

  void copy(std::byte* to, const std::byte* from, std::size_t bytes) const {
    outgoing->copy(to, from, bytes);
    drain(*outgoing);
  }

  Totals totals() const {
    awaitMark(*outgoing, outgoing->fetchTotals());
    return outgoing->totals();
  }

  const Lease device;
  const Lease host;
  Lease slab;
  const std::unique_ptr<Stream> outgoing;
  const std::unique_ptr<Stream> incoming;
};

void requireThat(bool holds, const std::string& problem) {
  if (!holds) throw std::runtime_error(problem);
}

// Random bits, in which no exponent reaches its upper half. No sum overflows then.
void fillWithFinite(DType dtype, std::span<std::byte> memory, std::uint64_t seed) {
  const std::size_t element = elementSize(dtype);
  for (std::size_t index = 0; index < memory.size(); ++index) {
    memory[index] = static_cast<std::byte>(hashCombine(seed, index));
    if (index % element == element - 1) memory[index] &= std::byte{0xbf};
  }
}

void testAverage(const Workbench& bench, DType dtype) {
  constexpr ElementRange kRange{kAlignment, 257 * kAlignment};
  constexpr std::array kWeights{1.0F, 2.5F, 0.3F};
  constexpr std::uint64_t kSeed = 7;
  const std::string type(name(dtype));
  const std::size_t bytes = kRange.size() * elementSize(dtype);
  const Elements own{dtype, kRange, bench.device->data};
  std::vector<Source> sources;
  std::vector<engine::ReduceInput> inputs;
  for (std::uint32_t source = 0; source < kWeights.size(); ++source) {
    std::byte* data = bench.host->data + source * bytes;
    fillWithFinite(dtype, {data, bytes}, source);
    bench.outgoing->checksumContribution({dtype, kRange, data}, kSeed, source);
    sources.push_back({source == 0 ? own.data : data, kWeights[source]});
    inputs.push_back({data, kWeights[source]});
  }
  std::vector<std::byte> expected(bytes);
  engine::reduceWeighted(dtype, inputs, kRange.size(), {3.0, 3.8}, expected.data());
  bench.copy(own.data, bench.host->data, bytes);
  bench.outgoing->average(sources, 3.0, 3.8, kSeed, own);
  bench.outgoing->checksumResult(own, kSeed);
  bench.copy(bench.host->data, own.data, bytes);
  const Totals right = bench.totals();
  requireThat(std::memcmp(bench.host->data, expected.data(), bytes) == 0,
              "an average in " + type + " differs from the CPU's");
  std::memset(bench.host->data, 0xff, elementSize(dtype));  // NaN
  bench.outgoing->checksumResult({dtype, kRange, bench.host->data}, kSeed);
  const Totals spoiled = bench.totals();
  requireThat(
      right.balance == 0 && !right.nonfinite && spoiled.nonfinite && spoiled.result != right.result,
      "a checksum in " + type + " is wrong");
}

// The sum is its only term, so their projections cancel. The last part of the slice is padding.
template <class Sum>
void testContribution(const Workbench& bench, DType dtype) {
  constexpr ElementRange kSlice{kAlignment, 257 * kAlignment};
  constexpr ElementRange kUsed{kAlignment, 200 * kAlignment};
  constexpr std::uint64_t kSeed = 7;
  const std::string type(name(dtype));
  const bool narrows = elementSize(dtype) == 2;
  const DType wide = narrows ? DType::float32 : dtype;
  std::byte* const sums = bench.host->data;
  std::byte* const written = sums + kStripeBytes;
  std::fill_n(reinterpret_cast<Sum*>(sums), kSlice.size(), Sum{6});
  bench.outgoing->projectTerm({wide, kSlice, sums});
  bench.outgoing->contribute({sums, 3.0, kUsed.size(), kSeed, 1},
                             {dtype, kSlice, bench.device->data});
  bench.copy(written, bench.device->data, kSlice.size() * elementSize(dtype));
  const Totals fused = bench.totals();
  bench.outgoing->checksumContribution({dtype, kUsed, written}, kSeed, 1);

  constexpr std::uint16_t kTwo = 0x4000;  // in both types of two bytes
  const std::span narrowed(reinterpret_cast<const std::uint16_t*>(written), kSlice.size());
  const bool is_written = narrows ? std::ranges::count(narrowed, kTwo) == std::ssize(narrowed)
                                  : std::memcmp(written, sums, kSlice.size() * sizeof(Sum)) == 0;
  requireThat(is_written && fused.balance == bench.totals().balance,
              "a contribution in " + type + " is wrong");
  requireThat(fused.drift == 0 && fused.magnitude == 6.0 * kSlice.size(),
              "a projection in " + type + " is wrong");
}

// Sums of these are exact. The period is odd, so a misplaced piece has other values.
float patternAt(std::uint64_t position, std::uint32_t turn) {
  return static_cast<float>((position + 77 * turn) % 1021 + 1);
}

std::uint64_t bytesWith(const Plan& plan, std::uint64_t slice_bytes) {
  std::uint64_t smallest_node = kMaxRanks;
  for (const fault::Node& node : plan.nodes())
    smallest_node = std::min<std::uint64_t>(smallest_node, node.ranks.count());
  return smallest_node * slice_bytes;
}

// A float32 tensor of which only this rank's slice has memory. Every node has the weight 1, and the
// result is their sum.
Tensor tensorWith(const Plan& plan, const Workbench& bench, std::uint64_t slice_bytes) {
  const std::uint64_t numel = bytesWith(plan, slice_bytes) / sizeof(float);
  std::byte* origin = reinterpret_cast<std::byte*>(  // NOLINT(performance-no-int-to-ptr)
      reinterpret_cast<std::uintptr_t>(bench.device->data) -
      plan.usedSlice(numel).start * sizeof(float));
  return {DType::float32, numel, static_cast<double>(plan.nodes().size()), 0, origin};
}

void exchangeOnce(const Plan& plan, const Tensor& tensor, const Exchange::Means& means,
                  const Interrupt& interrupt) {
  Exchange exchange(plan, {tensor}, means);
  exchange.release();
  for (auto moved = Clock::now(); exchange.finished() == 0;) {
    interrupt();
    if (exchange.advance()) {
      moved = Clock::now();
    } else if (const int events = means.route.arm(); events >= 0) {
      awaitReadable({events},
                    exchange.waitsForDevice() ? pauseAfter(Clock::now() - moved) : kLongestSleep);
    }
  }
}

void averagePattern(const Plan& plan, const Workbench& bench, const Exchange::Means& means,
                    std::uint64_t slice_bytes, std::uint32_t turn, const Interrupt& interrupt) {
  const Tensor tensor = tensorWith(plan, bench, slice_bytes);
  const ElementRange own = plan.usedSlice(tensor.numel);
  const std::span values(reinterpret_cast<float*>(bench.host->data), own.size());
  for (std::size_t index = 0; index < values.size(); ++index) {
    values[index] = patternAt(own.start + index, turn) * static_cast<float>(plan.node() % 7 + 1);
  }
  bench.copy(bench.device->data, bench.host->data, values.size_bytes());
  exchangeOnce(plan, tensor, means, interrupt);
  bench.copy(bench.host->data, bench.device->data, values.size_bytes());
  float factor = 0;
  for (std::size_t node = 0; node < plan.nodes().size(); ++node)
    factor += static_cast<float>(node % 7 + 1);
  bool right = true;
  for (std::size_t index = 0; index < values.size(); ++index) {
    right &= values[index] == patternAt(own.start + index, turn) * factor;
  }
  requireThat(right, "its self-test gave a wrong average");
}

// The first exchange brings the ranks into step, and no work of the CPU lies between the others.
// The program's work on the GPU can still delay any one of them, so the fastest counts.
Duration timeExchanges(const Plan& plan, const Workbench& bench, const Exchange::Means& means,
                       const Interrupt& interrupt) {
  constexpr int kTimedTurns = 4;
  const Tensor tensor = tensorWith(plan, bench, kTestBytes);
  exchangeOnce(plan, tensor, means, interrupt);
  Duration best = Duration::max();
  for (int turn = 0; turn < kTimedTurns; ++turn) {
    const auto began = Clock::now();
    exchangeOnce(plan, tensor, means, interrupt);
    best = std::min<Duration>(best, Clock::now() - began);
  }
  return best;
}

}  // namespace

void testKernels(Device& device) {
  const Workbench bench(device);
  using enum DType;
  for (const DType dtype : {float16, bfloat16, float32, float64}) testAverage(bench, dtype);
  for (const DType dtype : {float16, bfloat16, float32}) testContribution<float>(bench, dtype);
  testContribution<double>(bench, float64);
}

Duration testRoute(const Plan& plan, Device& device, Route& route, bool measures,
                   const Interrupt& interrupt) {
  constexpr std::uint64_t kSmallStripe = 128 << 10;
  fault::Nodes nodes = plan.nodes();
  for (fault::Node& node : nodes) node.weight = 1;
  const Plan unweighted(std::move(nodes), plan.me());
  Workbench bench(device);
  bench.slab = Workbench::leaseOf(device, kSlabBytes, route.place());
  Exchange::Means means{*bench.outgoing, *bench.incoming, route, bench.slab, kSmallStripe};
  for (std::uint32_t turn = 0; turn < 2; ++turn) {
    averagePattern(unweighted, bench, means, (kSlots + 1) * kSmallStripe, turn, interrupt);
  }
  if (!measures) return {};
  means.stripe_bytes = kStripeBytes;
  averagePattern(unweighted, bench, means, kTestBytes, 2, interrupt);
  return timeExchanges(unweighted, bench, means, interrupt);
}

std::uint64_t timedBytes(const Plan& plan) { return bytesWith(plan, kTestBytes); }

void testLoopback(Device& device, AddressedRoute& sender, AddressedRoute& receiver,
                  const Interrupt& interrupt) {
  Workbench bench(device);
  bench.slab = Workbench::leaseOf(device, kSlabBytes, sender.place());
  const std::span<std::byte> from(bench.slab->data, kStripeBytes);
  const std::span<std::byte> to(bench.slab->data + kAreaBytes, kStripeBytes);
  std::byte* const received = bench.host->data + kStripeBytes;
  sender.connect(Rank{1}, receiver.address());
  receiver.connect(Rank{0}, sender.address());
  for (std::uint32_t turn = 0; turn < 2; ++turn) {
    const std::span values(reinterpret_cast<float*>(bench.host->data),
                           kStripeBytes / sizeof(float));
    for (std::size_t index = 0; index < values.size(); ++index)
      values[index] = patternAt(index, turn);
    bench.copy(from.data(), bench.host->data, from.size());
    receiver.receive(bench.slab, {Rank{0}, Channel::results, to, 0});
    sender.send(bench.slab, {Rank{1}, Channel::results, from, 0});
    for (std::vector<std::uint32_t> ended; ended.size() < 2;) {
      interrupt();
      sender.poll(ended);
      receiver.poll(ended);
    }
    bench.copy(received, to.data(), to.size());
    requireThat(std::memcmp(received, bench.host->data, to.size()) == 0,
                "a transfer between two buffers of the GPU was corrupted");
  }
}

}  // namespace papilio::slices
