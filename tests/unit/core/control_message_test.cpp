// Control messages: what goes in comes out; truncated, extended or illegal bytes are rejected.
#include "core/control_message.hpp"

#include <gtest/gtest.h>

#include <random>

namespace papilio {
namespace {

NextView largestView() {
  NextView view;
  view.step = 1ULL << 40;
  view.members = ContributorSet::firstN(kMaxRanks);
  for (std::uint32_t i = 0; i < kMaxJoiners; ++i) {
    view.joiners.push_back({Rank{i}, std::string(kMaxRecordBytes, 'r')});
  }
  return view;
}

std::vector<ControlBody> samples() {
  RoundShape shape;
  shape.numel = 77;
  ContributorSet some;
  some.insert(Rank{1});
  some.insert(Rank{200});
  return {msg::Join{Rank{1}, 4},
          msg::Leave{Rank{3}, true, 1ULL << 33},
          msg::Enter{Seq{5}, shape, ContributorSet::firstN(3)},
          msg::Offer{Seq{15}, -3, 1ULL << 40, 7},
          msg::Want{Seq{16}, ChunkIndex{4}, shape},
          msg::Quit{Seq{17}, Reason::slow, some, true},
          msg::Ask{Seq{7}, some, true, only(Rank{1})},
          msg::Status{some, Seq{9}, Seq{8}, 1500ms, true, Seq{8}, shape, only(Rank{1}),
                      only(Rank{2}), only(Rank{3}), only(Rank{4}), only(Rank{5}), only(Rank{6}),
                      only(Rank{7}), only(Rank{8}), only(Rank{9}), true},
          msg::Out{some, Reason::schema, shape, {}},
          msg::Next{Rank{2}, 65537, largestView()},
          msg::FastPathMemory{70000}};
}

TEST(ControlMessage, RoundTrip) {
  EXPECT_EQ(samples().size(), std::variant_size_v<ControlBody>);
  for (const auto& body : samples()) {
    const auto bytes = encode(ControlMessage{GroupId{0xfeed}, body});
    ASSERT_LE(bytes.size(), kMaxControlBytes);
    const auto out = parseControl(bytes);
    ASSERT_TRUE(out) << describe(body);
    EXPECT_EQ(out->group, GroupId{0xfeed});
    EXPECT_EQ(encode(*out), bytes) << describe(body);
    EXPECT_EQ(describe(out->body), describe(body));
  }
}

TEST(ControlMessage, WrongLengthsAreRejected) {
  for (const auto& body : samples()) {
    auto bytes = encode(ControlMessage{GroupId{1}, body});
    for (std::size_t size = 0; size < bytes.size(); ++size) {
      ASSERT_FALSE(parseControl(std::span(bytes).first(size))) << describe(body) << " " << size;
    }
    bytes.push_back(std::byte{0});
    ASSERT_FALSE(parseControl(bytes)) << describe(body);
  }
}

TEST(ControlMessage, FitsAGroupThatHasAllRanksWhichItNames) {
  const Rank last{70};
  const ContributorSet one = only(last);
  std::vector<ControlBody> bodies{msg::Enter{Seq{1}, {}, one},
                                  msg::Quit{Seq{1}, Reason::slow, one},
                                  msg::Ask{Seq{1}, one},
                                  msg::Ask{Seq{1}, {}, false, one},
                                  msg::Out{one},
                                  msg::Next{last},
                                  msg::Next{Rank{0}, 1, NextView{2, one, {}}},
                                  msg::Next{Rank{0}, 1, NextView{2, {}, {{last, "record"}}}}};
  RoundShape rooted;
  rooted.root = last.value;
  bodies.insert(bodies.end(), {msg::Enter{Seq{1}, rooted, {}}, msg::Want{Seq{1}, {}, rooted},
                               msg::Out{{}, Reason::schema, rooted},
                               msg::Out{{}, Reason::schema, RoundShape{}, rooted}});
  using Status = msg::Status;
  for (const auto set :
       {&Status::in, &Status::contributions, &Status::results, &Status::slow, &Status::quiet,
        &Status::damaged, &Status::hears, &Status::lost, &Status::ended, &Status::told}) {
    Status status;
    status.*set = one;
    bodies.emplace_back(status);
  }
  for (const auto& body : bodies) {
    EXPECT_TRUE(fitsGroup(body, 71)) << describe(body);
    EXPECT_FALSE(fitsGroup(body, 70)) << describe(body);
  }
  EXPECT_TRUE(fitsGroup(msg::FastPathMemory{70000}, 1));
}

TEST(ControlMessage, IllegalFieldsAreRejected) {
  const auto rejected = [](ControlBody body) {
    return !parseControl(encode(ControlMessage{GroupId{1}, std::move(body)}));
  };
  EXPECT_TRUE(rejected(msg::Join{Rank{4}, 4}));
  msg::Status status;
  for (const Duration waited : {Duration::max() / 4, Duration::min(), Duration(24h * 365)}) {
    status.waited = waited;
    EXPECT_EQ(rejected(status), waited != 24h * 365);
  }
  EXPECT_TRUE(rejected(msg::Join{Rank{0}, kMaxRanks + 1}));
  const auto view = [](auto change) {
    NextView next = largestView();
    change(next);
    return msg::Next{Rank{0}, 1, next};
  };
  EXPECT_FALSE(rejected(view([](NextView&) {})));
  EXPECT_TRUE(rejected(view([](NextView& v) { v.step = 0; })));
  EXPECT_TRUE(rejected(view([](NextView& v) { v.members.erase(Rank{7}); })));
  EXPECT_TRUE(rejected(view([](NextView& v) { v.joiners[1].rank = Rank{0}; })));
  EXPECT_TRUE(rejected(view([](NextView& v) { v.joiners[1].record.clear(); })));
  EXPECT_TRUE(rejected(view([](NextView& v) { v.joiners.push_back({Rank{99}, "r"}); })));
  EXPECT_TRUE(rejected(msg::Leave{Rank{kMaxRanks}}));
  EXPECT_TRUE(rejected(msg::Quit{Seq{1}, static_cast<Reason>(200)}));
  EXPECT_FALSE(rejected(msg::Want{Seq{1}})) << "of a message, which has no shape";
  auto quit = encode(ControlMessage{GroupId{1}, msg::Quit{Seq{1}}});
  quit.back() = std::byte{2};
  EXPECT_FALSE(parseControl(quit));
}

TEST(ControlMessage, NoiseNeverCrashes) {
  std::mt19937 random(7);
  int accepted = 0;
  for (int i = 0; i < 20000; ++i) {
    std::vector<std::byte> bytes(random() % 120);
    for (auto& byte : bytes) byte = static_cast<std::byte>(random());
    if (const auto out = parseControl(bytes)) {
      ++accepted;
      EXPECT_EQ(encode(*out).size(), bytes.size());
    }
  }
  EXPECT_LT(accepted, 2000);
}

}  // namespace
}  // namespace papilio
