// Places::relabel, by which one call reports for others.
#include <gtest/gtest.h>

#include <array>

#include "engine/cluster.hpp"
#include "engine/fast_path/outcomes.hpp"

namespace papilio::engine::testing {
namespace {

AllreduceRequest voteRequest(std::uint8_t& bits, std::shared_ptr<const Places> places) {
  AllreduceRequest request{&bits, tolerant(1, DType::uint8, ReduceOp::bor)};
  request.places = std::move(places);
  return request;
}

TEST(Relabel, FurtherReportsFollowTheEditedOne) {
  Cluster cluster(2);
  const auto places = std::make_shared<Places>();
  places->relabel = [](fault::Report& report, std::vector<fault::Report>& further) {
    report.nbytes = 100;
    further.assign(2, report);
    further[0].nbytes = 200;
    further[1].nbytes = 300;
  };
  for (const auto& given : {places, std::shared_ptr<Places>()}) {
    std::array<std::uint8_t, 2> bits{1, 4};
    const auto ended = std::make_shared<std::promise<Completion>>();
    Pending first = ended->get_future();
    cluster.groups[0]->submit(voteRequest(bits[0], given), std::nullopt,
                              [ended](const Completion& end) { ended->set_value(end); });
    Pending second =
        allreduce(*cluster.groups[1], &bits[1], tolerant(1, DType::uint8, ReduceOp::bor));
    EXPECT_EQ(get(first).report.nbytes, given ? 100u : 1u);
    EXPECT_EQ(get(second).report.nbytes, 1u);
    EXPECT_EQ(bits[0], 5);
    EXPECT_EQ(bits[1], 5);
  }
  std::vector<std::uint64_t> sizes;
  for (const fault::Report& report : cluster.groups[0]->reports(10)) sizes.push_back(report.nbytes);
  EXPECT_EQ(sizes, (std::vector<std::uint64_t>{100, 200, 300, 1}));
}

TEST(Relabel, RulesOutTheFastPath) {
  GroupConfig config;
  config.size = 2;
  config.options.near = true;
  const AttemptOutcomes outcomes(config, nullptr);
  const auto places = std::make_shared<Places>();
  std::uint8_t bits = 0;
  EXPECT_TRUE(outcomes.prepare({}, voteRequest(bits, places)).eligible);
  places->relabel = [](fault::Report&, std::vector<fault::Report>&) {};
  EXPECT_FALSE(outcomes.prepare({}, voteRequest(bits, places)).eligible);
}

}  // namespace
}  // namespace papilio::engine::testing
