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

void testNarrowing(const Workbench& bench, DType dtype) {
  constexpr std::uint16_t kTwo = 0x4000;  // in both types
  constexpr ElementRange kRange{0, 64 * kAlignment};
  std::fill_n(reinterpret_cast<float*>(bench.host->data), kRange.size(), 6.0F);
  bench.outgoing->narrow(bench.host->data, 3.0, {dtype, kRange, bench.device->data});
  bench.copy(bench.host->data, bench.device->data, kRange.size() * sizeof(kTwo));
  const std::span narrowed(reinterpret_cast<const std::uint16_t*>(bench.host->data), kRange.size());
  requireThat(std::ranges::count(narrowed, kTwo) == std::ssize(narrowed),
              "a conversion to " + std::string(name(dtype)) + " is wrong");
}

template <class T>
void testProjection(const Workbench& bench, DType dtype) {
  const Elements ones{dtype, {0, 64 * kAlignment}, bench.host->data};
  std::fill_n(reinterpret_cast<T*>(ones.data), ones.range.size(), T{1});
  bench.outgoing->projectTerm(ones);
  bench.outgoing->projectSum(ones);
  const Totals totals = bench.totals();
  requireThat(totals.drift == 0 && totals.magnitude == static_cast<double>(ones.range.size()),
              "a projection in " + std::string(name(dtype)) + " is wrong");
}

// Sums of these are exact. The period is odd, so a misplaced piece has other values.
float patternAt(std::uint64_t position, std::uint32_t turn) {
  return static_cast<float>((position + 77 * turn) % 1021 + 1);
}

// Returns its duration.
Duration averagePattern(const Plan& plan, const Workbench& bench, Route& route,
                        std::uint64_t stripe_bytes, std::uint64_t slice_bytes, std::uint32_t turn,
                        const Interrupt& interrupt) {
  std::uint64_t smallest_node = kMaxRanks;
  for (const fault::Node& node : plan.nodes())
    smallest_node = std::min<std::uint64_t>(smallest_node, node.ranks.count());
  const std::uint64_t numel = smallest_node * slice_bytes / sizeof(float);
  const ElementRange own = plan.usedSlice(numel);
  const std::span values(reinterpret_cast<float*>(bench.host->data), own.size());
  for (std::size_t index = 0; index < values.size(); ++index) {
    values[index] = patternAt(own.start + index, turn) * static_cast<float>(plan.node() % 7 + 1);
  }
  bench.copy(bench.device->data, bench.host->data, values.size_bytes());

  // Every node has the weight 1, and the result is their sum. Only the slice has memory.
  const auto nodes = static_cast<double>(plan.nodes().size());
  std::byte* origin = reinterpret_cast<std::byte*>(  // NOLINT(performance-no-int-to-ptr)
      reinterpret_cast<std::uintptr_t>(bench.device->data) - own.start * sizeof(float));
  const auto began = Clock::now();
  Exchange exchange(plan, {{DType::float32, numel, nodes, turn, origin}},
                    {*bench.outgoing, *bench.incoming, route, bench.slab, stripe_bytes});
  exchange.release();
  for (auto moved = began; exchange.finished() == 0;) {
    interrupt();
    if (exchange.advance()) {
      moved = Clock::now();
    } else if (const int events = route.arm(); events >= 0) {
      awaitReadable({events},
                    exchange.waitsForDevice() ? pauseAfter(Clock::now() - moved) : kLongestSleep);
    }
  }
  const Duration elapsed = Clock::now() - began;

  bench.copy(bench.host->data, bench.device->data, values.size_bytes());
  float factor = 0;
  for (std::size_t node = 0; node < plan.nodes().size(); ++node)
    factor += static_cast<float>(node % 7 + 1);
  bool right = true;
  for (std::size_t index = 0; index < values.size(); ++index) {
    right &= values[index] == patternAt(own.start + index, turn) * factor;
  }
  requireThat(right, "its self-test gave a wrong average");
  return elapsed;
}

}  // namespace

void testKernels(Device& device) {
  const Workbench bench(device);
  using enum DType;
  for (const DType dtype : {float16, bfloat16, float32, float64}) testAverage(bench, dtype);
  testNarrowing(bench, float16);
  testNarrowing(bench, bfloat16);
  testProjection<float>(bench, float32);
  testProjection<double>(bench, float64);
}

Duration testRoute(const Plan& plan, Device& device, Route& route, bool measures,
                   const Interrupt& interrupt) {
  constexpr std::uint64_t kSmallStripe = 128 << 10;
  constexpr std::uint32_t kTimedTurns = 3;
  fault::Nodes nodes = plan.nodes();
  for (fault::Node& node : nodes) node.weight = 1;
  const Plan unweighted(std::move(nodes), plan.me());
  Workbench bench(device);
  bench.slab = Workbench::leaseOf(device, kSlabBytes, route.place());
  std::uint32_t turn = 0;
  for (; turn < 2; ++turn) {
    averagePattern(unweighted, bench, route, kSmallStripe, (kSlots + 1) * kSmallStripe, turn,
                   interrupt);
  }
  if (!measures) return {};
  Duration best = Duration::max();  // the program's work on the GPU can delay any one turn
  for (const std::uint32_t end = turn + kTimedTurns; turn < end; ++turn) {
    best = std::min(
        best, averagePattern(unweighted, bench, route, kStripeBytes, kTestBytes, turn, interrupt));
  }
  return best;
}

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
