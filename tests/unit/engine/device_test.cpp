// Rounds whose tensors are on devices: here devices whose memory is the host's, that do their work
// at their own pace. What is read, sent or given back before they have done it shows in the sums.
#include <gtest/gtest.h>

#include <atomic>
#include <cmath>
#include <thread>

#include "engine/cluster.hpp"
#include "engine/host_memory.hpp"
#include "engine/memory/device_work.hpp"
#include "engine/oracle.hpp"

namespace papilio::engine::testing {
namespace {

// One device per rank, each with a thread that does what it was given, a little later.
class Devices {
 public:
  explicit Devices(std::uint32_t n) {
    for (std::uint32_t r = 0; r < n; ++r) {
      auto& memory = device::testing::newMemory();
      memory.later = true;
      memories_.push_back(&memory);
      all.push_back(std::make_shared<DeviceWork>(memory, static_cast<int>(r)));
      all.back()->prepare(DType::float32, 1 << 20);
    }
    pace_ = std::thread([this] {
      while (!over_) {
        for (std::size_t r = 0; r < memories_.size(); ++r) {
          if (!stuck[r]) memories_[r]->run();
        }
        std::this_thread::yield();
      }
    });
  }
  ~Devices() {
    over_ = true;
    pace_.join();
  }
  Devices(const Devices&) = delete;
  Devices& operator=(const Devices&) = delete;

  std::vector<std::shared_ptr<DeviceWork>> all;
  std::array<std::atomic<bool>, 8> stuck{};
  void runOnce(std::size_t rank) { memories_[rank]->run(); }

 private:
  std::vector<device::testing::HostMemory*> memories_;
  std::atomic<bool> over_{false};
  std::thread pace_;
};

// A group of all nodes with devices; what is averaged there is checked against the reports.
struct OnDevices {
  explicit OnDevices(std::uint32_t n, fault::GroupOptions options = patient())
      : devices(n), cluster(n) {
    std::vector<std::size_t> nodes(n);
    for (std::uint32_t r = 0; r < n; ++r) nodes[r] = r;
    groups = cluster.addGroup(2, nodes, options, devices.all);
  }
  ~OnDevices() { groups.clear(); }

  struct Round {
    RoundShape shape;
    std::vector<Bytes> inputs;
    std::vector<Bytes> tensors;
    std::vector<Pending> pending;
  };

  // Of nodes that a test kills, nobody waits: their memory lives as long as the cluster.
  Round& start(const RoundShape& shape, const std::vector<std::uint32_t>& ranks, unsigned seed,
               const std::vector<std::uint32_t>& not_finite = {}) {
    const auto owner = std::make_shared<Round>();
    cluster.kept.push_back(owner);
    Round& round = *owner;
    round.shape = shape;
    for (std::uint32_t r = 0; r < cluster.size(); ++r) {
      round.inputs.push_back(randomFloating(shape.dtype, shape.numel, seed * 100 + r));
    }
    for (const auto r : not_finite) {
      storeFloating(shape.dtype, round.inputs[r].data(), shape.numel / 2, NAN);
    }
    round.tensors = round.inputs;
    round.pending.resize(cluster.size());
    for (const auto r : ranks) {
      auto promise = std::make_shared<std::promise<Completion>>();
      round.pending[r] = promise->get_future();
      AllreduceRequest request{round.tensors[r].data(), shape};
      request.on_device = true;
      groups[r]->submit(request, std::nullopt,
                        [promise](const Completion& done) { promise->set_value(done); });
    }
    return round;
  }

  // The report explains every element.
  Completion end(Round& round, std::uint32_t rank) {
    auto done = get(round.pending[rank]);
    EXPECT_FALSE(done.error) << done.error.text;
    const auto expected =
        explain(done.report, round.inputs, std::vector<float>(cluster.size(), 1.0F), rank);
    EXPECT_EQ(firstDifference(round.shape.dtype, round.tensors[rank].data(), expected.data(),
                              round.shape.numel),
              round.shape.numel)
        << "rank " << rank;
    return done;
  }

  Devices devices;
  Cluster cluster;
  std::vector<std::shared_ptr<Group>> groups;
};

std::vector<std::uint32_t> firstN(std::uint32_t n) {
  std::vector<std::uint32_t> out;
  for (std::uint32_t r = 0; r < n; ++r) out.push_back(r);
  return out;
}

TEST(SlowOnDevice, EveryElementOnEveryRank) {
  unsigned seed = 0;
  for (const std::uint32_t n : {1u, 2u, 3u, 5u}) {
    OnDevices test(n);
    for (const auto dtype : {DType::float32, DType::bfloat16, DType::float64}) {
      for (const auto op : {ReduceOp::avg, ReduceOp::sum}) {
        auto& round = test.start(tolerant(300'001, dtype, op), firstN(n), ++seed);
        for (std::uint32_t r = 0; r < n; ++r) {
          const auto done = test.end(round, r);
          EXPECT_EQ(done.report.outcome, fault::Outcome::complete);
          for (const auto& chunk : done.report.chunks) {
            EXPECT_EQ(chunk.contributors, ContributorSet::firstN(n));
          }
        }
      }
    }
    for (std::uint32_t r = 0; r < n && n > 1; ++r) {
      EXPECT_GT(test.cluster.stat(r, "payloads_from_device"), 0.0);
    }
  }
}

TEST(SlowOnDevice, AMinorityThatIsNotFiniteIsLeftOut) {
  OnDevices test(4);
  auto& round = test.start(tolerant(200'000), firstN(4), 1, {2});
  bool left_out = false;
  for (std::uint32_t r = 0; r < 4; ++r) {
    for (const auto& chunk : test.end(round, r).report.chunks) {
      left_out = left_out || !chunk.contributors.contains(Rank{2});
    }
  }
  EXPECT_TRUE(left_out);
  // Most have one: the model diverged, and nobody hides it.
  auto& diverged = test.start(tolerant(200'000), firstN(4), 2, {0, 1, 3});
  for (std::uint32_t r = 0; r < 4; ++r) {
    for (const auto& chunk : test.end(diverged, r).report.chunks) {
      EXPECT_EQ(chunk.contributors, ContributorSet::firstN(4));
    }
  }
}

// Rank 0 sees that a sum has a NaN when its own call is over, and its tensor has been used again.
TEST(SlowOnDevice, TheSecondLookDoesNotNeedTheTensor) {
  OnDevices test(4);
  const auto shape = tolerant(16'000);  // one chunk, of which rank 0 reduces the fourth
  for (unsigned seed = 1; seed < 4; ++seed) {
    auto& round = test.start(shape, firstN(4), seed, {2});
    for (std::uint32_t r = 0; r < 4; ++r) test.end(round, r);
  }
  test.devices.stuck[0] = true;
  const double all = test.cluster.stat(0, "bytes.received") + 3.0 * 16'000 * sizeof(float);
  auto& round = test.start(shape, firstN(4), 4, {2});
  // Until the average is among what the device is to do.
  ASSERT_TRUE(eventually([&] { return test.cluster.stat(0, "bytes.received") >= all; }));
  test.groups[0]->cancel(Seq{4}, fault::ErrorKind::aborted, "the test");
  test.cluster.stat(0, "groups");  // answered behind that
  test.devices.runOnce(0);
  EXPECT_EQ(get(round.pending[0]).error.kind, fault::ErrorKind::aborted);
  std::fill(round.tensors[0].begin(), round.tensors[0].end(), std::byte{0x41});
  test.devices.stuck[0] = false;
  for (const std::uint32_t r : {1u, 2u, 3u}) {
    const auto done = test.end(round, r);
    EXPECT_EQ(done.report.chunks.at(0).contributors.count(), 3u);
    EXPECT_TRUE(done.report.chunks.at(0).contributors.contains(Rank{0}));
  }
}

TEST(SlowOnDevice, ARankThatDiesInTheMiddleCostsNothingElse) {
  OnDevices test(4);
  test.cluster.network.stall(2, 0);
  auto& round = test.start(tolerant(1'000'000), firstN(4), 1);
  ASSERT_TRUE(eventually([&] { return test.cluster.stat(1, "bytes.received") > 0; }));
  test.cluster.network.kill(2);
  for (const std::uint32_t r : {0u, 1u, 3u}) test.end(round, r);
  for (unsigned seed = 2; seed < 12; ++seed) {
    auto& next = test.start(tolerant(100'000), {0, 1, 3}, seed);
    for (const std::uint32_t r : {0u, 1u, 3u}) test.end(next, r);
  }
}

// Nobody hears that it is over as long as the device may write to the tensor.
TEST(SlowOnDevice, ARoundIsOverWhenTheDeviceHasDoneIt) {
  OnDevices test(2);
  test.devices.stuck[1] = true;
  auto& round = test.start(tolerant(100'000), firstN(2), 1);
  EXPECT_EQ(round.pending[1].wait_for(50ms), std::future_status::timeout);
  test.devices.stuck[1] = false;
  for (std::uint32_t r = 0; r < 2; ++r) test.end(round, r);
}

TEST(SlowOnDevice, AnAbortEndsEvenWhatTheDeviceNeverDoes) {
  OnDevices test(2);
  test.devices.stuck[0] = test.devices.stuck[1] = true;
  auto& round = test.start(tolerant(100'000), firstN(2), 1);
  for (auto& engine : test.cluster.engines) engine->shutdown();
  for (auto& pending : round.pending) {
    EXPECT_EQ(get(pending).error.kind, fault::ErrorKind::aborted);
  }
}

// One rank has its tensor in host memory: another collective, not another way for the same one.
TEST(SlowOnDevice, IsNotAveragedWithTheHosts) {
  OnDevices test(3, hasty());
  auto& round = test.start(tolerant(100'000), {0, 1}, 1);
  Bytes tensor = round.inputs[2];
  auto pending = allreduce(*test.groups[2], tensor, round.shape);
  for (const std::uint32_t r : {0u, 1u}) {
    for (const auto& chunk : test.end(round, r).report.chunks) {
      EXPECT_FALSE(chunk.contributors.contains(Rank{2}));
    }
  }
  EXPECT_EQ(get(pending).error.kind, fault::ErrorKind::schema_mismatch);
}

}  // namespace
}  // namespace papilio::engine::testing
