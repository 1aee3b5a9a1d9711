// Prints what each rank needs as a group grows. docs/adr/0053-beyond-256-ranks.md has the figures.
#include <gtest/gtest.h>
#include <malloc.h>
#include <unistd.h>

#include <algorithm>
#include <cstdio>
#include <cstdlib>
#include <fstream>
#include <numeric>
#include <string>

#include "engine/cluster.hpp"

namespace papilio::engine::testing {
namespace {

double residentKibibytes() {
  malloc_trim(0);
  std::ifstream statm("/proc/self/statm");
  double mapped = 0;
  double resident = 0;
  statm >> mapped >> resident;
  return resident * static_cast<double>(sysconf(_SC_PAGESIZE)) / 1024;
}

void sumOnes(const std::vector<std::shared_ptr<Group>>& groups,
             std::vector<std::vector<float>>& tensors) {
  std::vector<Pending> pending;
  for (std::size_t rank = 0; rank < groups.size(); ++rank) {
    std::ranges::fill(tensors[rank], 1.0F);
    const auto shape = tolerant(tensors[rank].size(), DType::float32, ReduceOp::sum);
    pending.push_back(allreduce(*groups[rank], tensors[rank], shape));
  }
  for (auto& each : pending) EXPECT_EQ(get(each).report.outcome, fault::Outcome::complete);
  for (const auto& tensor : tensors) {
    EXPECT_EQ(std::ranges::count(tensor, static_cast<float>(groups.size())), std::ssize(tensor));
  }
}

void measureWidth(std::uint32_t ranks) {
  constexpr std::size_t kElements = 1 << 16;
  std::vector<std::vector<float>> tensors(ranks, std::vector<float>(kElements, 1.0F));
  const double before = residentKibibytes();
  Cluster cluster(ranks);
  const double connected = residentKibibytes();

  std::vector<std::size_t> everyone(ranks);
  std::iota(everyone.begin(), everyone.end(), 0);
  const auto second_group = cluster.addGroup(2, everyone);
  const double with_second_group = residentKibibytes();

  std::atomic<std::uint64_t> messages{0};
  cluster.network.onData([&](const FakeNetwork::Message&) {
    ++messages;
    return 1;
  });
  sumOnes(cluster.groups, tensors);
  cluster.network.onData([](const FakeNetwork::Message&) { return 1; });
  const double reduced = residentKibibytes();

  const auto peers = std::ranges::count_if(cluster.groups[0]->peers(), [](const PeerInfo& peer) {
    return peer.rank.value != 0 && peer.transport == "fake";
  });
  EXPECT_EQ(peers, ranks - 1);
  std::printf(
      "%u ranks, per rank: %td connected peers, %.0f KiB when connected, %.0f KiB for a second "
      "group, %.0f KiB and %.0f messages for an all-reduce of 256 KiB\n",
      ranks, peers, (connected - before) / ranks, (with_second_group - connected) / ranks,
      (reduced - with_second_group) / ranks, static_cast<double>(messages) / ranks);
}

// 256 engines take many seconds on two cores, so CI runs 16.
TEST(Width, EveryPairIsConnected) {
  const char* ranks = std::getenv("WIDTH_RANKS");
  measureWidth(ranks != nullptr ? static_cast<std::uint32_t>(std::stoul(ranks)) : 16);
}

}  // namespace
}  // namespace papilio::engine::testing
