// What a validator tells miners about each other. tests/unit/linked counts their links.
#include <gtest/gtest.h>

#include "engine/cluster.hpp"

namespace papilio::engine::testing {
namespace {

TEST(Miners, TheReportOfALeaveDoesNotOvertakeTheLastMessage) {
  Cluster cluster(3);
  fault::GroupOptions options = patient();
  options.miners = only(Rank{1}) | only(Rank{2});
  const auto groups = cluster.addGroup(2, {0, 1, 2}, options);
  const auto exchange = [&](std::uint32_t rank, bool sends, std::uint32_t peer, std::byte* data) {
    MessageRequest request;
    request.sends = sends;
    request.peer = Rank{peer};
    request.data = data;
    request.bytes = 1;
    const auto done = std::make_shared<std::promise<Completion>>();
    groups[rank]->submit(request, std::nullopt,
                         [done](const Completion& end) { done->set_value(end); });
    return done->get_future();
  };
  std::byte sent{7};
  std::byte received{};
  std::byte later{};
  cluster.network.stall(1, 2);
  Pending receive = exchange(2, false, 1, &received);
  Pending send = exchange(1, true, 2, &sent);
  ASSERT_FALSE(get(send).error);
  const auto leaving = std::async(std::launch::async, [&] { groups[1]->leave(); });
  ASSERT_TRUE(eventually([&] { return groups[0]->peers()[1].state == fault::PeerState::left; }));
  // The validator offers this message after its report, so the report has arrived when it ends.
  Pending behind = exchange(0, true, 2, &sent);
  Pending awaited = exchange(2, false, 0, &later);
  ASSERT_FALSE(get(behind).error || get(awaited).error);
  EXPECT_EQ(received, std::byte{});
  cluster.network.stall(1, 2, false);
  EXPECT_EQ(get(receive).error.text, "");
  EXPECT_EQ(received, sent);
  leaving.wait();
  EXPECT_TRUE(eventually([&] { return groups[2]->peers()[1].state == fault::PeerState::left; }));
}

}  // namespace
}  // namespace papilio::engine::testing
