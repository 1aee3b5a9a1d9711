// Links over loopback. Each member claims a network of its own, so it can dial only the members to
// which it was introduced, as if all others were behind NAT.
#include <gmock/gmock.h>
#include <sys/resource.h>

#include "control/link/round_trip.hpp"
#include "control/planes.hpp"
#include "control/record.hpp"
#include "transport_tools.hpp"

namespace papilio::control::testing {
namespace {

using papilio::testing::pattern;
using ::testing::HasSubstr;

tls::Identity invitation(std::uint64_t serial, std::byte job = {}, bool miner = false) {
  const tls::Key owner{job}, ticket = tls::randomSeed();
  return tls::makeIdentity(tls::publicKey(owner),
                           tls::issueTicket(owner, {tls::publicKey(ticket), serial, 0, 1, miner}),
                           ticket, tls::randomSeed());
}

// A member's number is its process, its serial number, and its PeerId everywhere.
struct Volunteer : Plane {
  explicit Volunteer(std::uint32_t number, const std::function<void(Config&)>& change = {})
      : Plane(number, "",
              [&](Config& config) {
                config.network = config.self.host_id = std::to_string(number);
                config.encrypted = config.exposed = true;
                config.identity = invitation(number);
                config.version = "papilio 1.0.0";
                if (change) change(config);
              }),
        id{number} {
    seen.on_new_peer = [this](const std::string& text) {
      plane->connect(PeerId{static_cast<std::uint32_t>(parseRecord(text).process.value)}, text, {});
    };
  }

  LinkService& service() const { return *access->service; }
  LinkInfo linkTo(const Volunteer& other) const {
    const auto all = service().list();
    const auto found = std::ranges::find(all, other.record(), &LinkInfo::record);
    return found == all.end() ? LinkInfo{} : *found;
  }
  Introduction dial(Volunteer& other) {
    Introduction out;
    service().introduce("127.0.0.1:" + std::to_string(other.port()),
                        [&](const Introduction& result) { out = result; });
    EXPECT_TRUE(pump({this, &other}, [&] {
      return !out.why.empty() || (!out.record.empty() && linkTo(other).state == "up");
    }));
    return out;
  }

  PeerId id;
};

// Sends tensors and frames in both directions, and calls `fault` while they are under way.
void expectTransfer(Volunteer& a, Volunteer& b, const std::vector<Plane*>& running,
                    const std::function<void()>& fault) {
  std::vector<tls::Bytes> tensors, frames;
  for (unsigned k = 0; k < 60; ++k) {
    tensors.push_back(pattern(100'000 + k, k));
    frames.push_back(pattern(100, k));
    for (const auto& [from, to] : {std::pair{&a, &b}, {&b, &a}}) {
      from->plane->links()->send(to->id, tls::Bytes(64), tensors.back(), 0);
      ASSERT_TRUE(from->plane->send(to->id, frames.back()));
    }
    if (k != 40) continue;
    ASSERT_TRUE(pump(running, [&] { return !b.seen.payloads.empty(); }));
    fault();
  }
  for (Volunteer* end : {&a, &b}) {
    ASSERT_TRUE(
        pump(running, [&] { return end->seen.payloads.size() + end->seen.frames.size() >= 120; }));
    EXPECT_TRUE(std::exchange(end->seen.payloads, {}) == tensors);
    EXPECT_TRUE(std::exchange(end->seen.frames, {}) == frames);
    EXPECT_TRUE(end->seen.downs.empty());
  }
}

TEST(Links, EverythingArrivesOnceAndInOrderAcrossResets) {
  for (const unsigned number : {1, 3}) {
    Volunteer home(number), server(2);
    ASSERT_EQ(home.dial(server).record, server.record());
    for (int i = 0; i < 3; ++i) {
      expectTransfer(home, server, {&home, &server},
                     [&] { EXPECT_GE(resetConnectionsTo(server.port()), 2); });
    }
    EXPECT_GE(server.plane->counters().resumed, 3u);
    EXPECT_EQ(home.seen.ups.size() + server.seen.ups.size(), 2u);
  }
}

TEST(Links, AMinerWhoseRecordHidesItsRoleGetsNoLink) {
  for (const bool honest : {true, false}) {
    Volunteer validator(1), miner(2, [&](Config& config) {
      tls::Identity identity = invitation(2, {}, true);
      identity.miner = identity.miner && honest;
      config.identity = identity;
    });
    EXPECT_EQ(isMiner(miner.record()), honest);
    EXPECT_EQ(validator.dial(miner).record.empty(), !honest);
    EXPECT_EQ(miner.dial(validator).record.empty(), !honest);
  }
}

TEST(SlowLinks, TwoHomesContinueThroughAnotherMemberWhenTheirForwarderFails) {
  for (const bool dies : {true, false}) {
    Volunteer a(1), b(2), first(3), second(4);
    a.dial(first);
    b.dial(first);
    b.service().meet(a.record());
    ASSERT_TRUE(pump({&a, &b, &first}, [&] { return b.linkTo(a).state == "up"; }));
    std::vector<Plane*> running{&a, &b, &second, &first};
    expectTransfer(a, b, running, [&] {
      a.dial(second);
      b.dial(second);
      running.pop_back();
      if (dies) first.plane.reset();
    });
    EXPECT_EQ(a.plane->links()->name(b.id), "tls relayed");
    EXPECT_TRUE(
        pump(running, [&] { return second.plane->counters().forwarded_bytes > 1'000'000; }));
    EXPECT_TRUE(first.seen.payloads.empty() && second.seen.payloads.empty());
    a.dial(b);
    EXPECT_TRUE(pump(running, [&] { return !a.linkTo(b).relayed; })) << "a direct route is better";
  }
}

// Lowers the soft limit on descriptors while it exists.
class DescriptorLimit {
 public:
  explicit DescriptorLimit(rlim_t soft) {
    getrlimit(RLIMIT_NOFILE, &before_);
    const rlimit lowered{soft, before_.rlim_max};
    setrlimit(RLIMIT_NOFILE, &lowered);
  }
  DescriptorLimit(const DescriptorLimit&) = delete;
  DescriptorLimit& operator=(const DescriptorLimit&) = delete;
  ~DescriptorLimit() { setrlimit(RLIMIT_NOFILE, &before_); }

 private:
  rlimit before_{};
};

TEST(Links, AProcessRaisesItsSoftLimitOnDescriptors) {
  const DescriptorLimit low(512);
  const Volunteer founder(1);
  rlimit now{};
  getrlimit(RLIMIT_NOFILE, &now);
  EXPECT_EQ(now.rlim_cur, std::min<rlim_t>(now.rlim_max, 1 << 19));
}

TEST(Links, AForwarderLeavesDescriptorsToItsOwnProgram) {
  std::vector<std::string> warnings;
  Volunteer a(1), b(2), founder(3, [&](Config& config) {
    config.warn = [&](const std::string& line) { warnings.push_back(line); };
  });
  a.dial(founder);
  b.dial(founder);
  {
    const DescriptorLimit low(256);
    b.service().meet(a.record());
    ASSERT_TRUE(pump({&a, &b, &founder}, [&] { return !b.linkTo(a).why.empty(); }));
    EXPECT_NE(b.linkTo(a).state, "up");
    EXPECT_EQ(b.linkTo(founder).state, "up");
    EXPECT_THAT(warnings, ::testing::ElementsAre(HasSubstr("ulimit -Hn")));
  }
  EXPECT_TRUE(pump({&a, &b, &founder}, [&] { return b.linkTo(a).state == "up"; }));
}

// As behind a TCP proxy, the kernel gets its acknowledgements at once, and the answers come late.
TEST(Links, TheRoundTripReachesBeyondAProxy) {
  constexpr auto kDelay = 40ms;
  Volunteer founder(1), far(2);
  far.service().introduce("127.0.0.1:" + std::to_string(founder.port()), [](const auto&) {});
  ASSERT_TRUE(pump({&far}, [&] {
    const auto until = std::chrono::steady_clock::now() + kDelay;
    pump({&founder}, [&] { return std::chrono::steady_clock::now() >= until; });
    return founder.linkTo(far).state == "up" && !founder.linkTo(far).measuring;
  }));
  EXPECT_GE(founder.linkTo(far).round_trip, kDelay / 2);
}

TEST(RoundTrip, OneQuickEchoConfirmsTheKernelsFigure) {
  RoundTrip trip;
  trip.onKernel(200us);
  EXPECT_EQ(trip.value(), 200us);
  trip.onEcho(30ms);  // the peer was busy
  EXPECT_FALSE(trip.settled());
  trip.onEcho(2ms);
  EXPECT_TRUE(trip.settled());
  EXPECT_EQ(trip.value(), 200us);
}

TEST(Links, ARefusedCallProvesADeathOnlyOnAPrivateNetwork) {
  for (const bool exposed : {false, true}) {
    const auto change = [&](Config& config) {
      config.exposed = exposed;
      config.resume_limit = 1s;
    };
    Volunteer a(1, change), b(2, change);
    a.dial(b);
    b.plane.reset();
    ASSERT_TRUE(pump({&a}, [&] { return !a.seen.downs.empty(); }));
    EXPECT_EQ(a.seen.downs[0].cause,
              exposed ? DownCause::unreachable : DownCause::connection_closed);
    EXPECT_THAT(a.seen.downs[0].detail, HasSubstr("refused"));
  }
}

TEST(Links, ARestartOnTheSamePortProvesADeath) {
  std::uint16_t port = Plane(9).port();
  const auto same_member = [&, identity = invitation(2)](Config& config) {
    config.identity = identity;
    config.network = "its host";
    config.port = port;
  };
  Volunteer a(1), b(2, same_member);
  a.dial(b);
  b.plane.reset();
  Volunteer restarted(3, same_member);
  ASSERT_TRUE(pump({&a, &restarted}, [&] { return !a.seen.downs.empty(); }));
  EXPECT_EQ(a.seen.downs[0].cause, DownCause::connection_closed);
}

TEST(Links, RefusalsGiveTheirReason) {
  Volunteer server(1), anna(2);
  Volunteer outsider(3, [](Config& config) { config.identity = invitation(3, std::byte{1}); });
  Volunteer newer(4, [](Config& config) { config.version = "papilio 2.0.0"; });
  EXPECT_THAT(outsider.dial(server).why, HasSubstr("another job"));
  EXPECT_THAT(newer.dial(server).why,
              HasSubstr("the job runs papilio 1.0.0, but this host has papilio 2.0.0; install the "
                        "job's version, papilio 1.0.0"));
  EXPECT_TRUE(server.seen.ups.empty());
  anna.dial(server);
  server.service().revoke({2});
  ASSERT_TRUE(pump({&anna, &server}, [&] { return !anna.seen.downs.empty(); }));
  EXPECT_EQ(anna.seen.downs[0].cause, DownCause::rejected);
  EXPECT_THAT(anna.dial(server).why, HasSubstr("revoked"));
  EXPECT_THAT(server.dial(anna).why, HasSubstr("no longer invited"));
  EXPECT_EQ(server.seen.downs.size(), 1u);
}

TEST(Links, ABoundInvitationServesOneKeyUntilItsRelease) {
  const tls::Identity first = invitation(2);
  Volunteer server(1), anna(2, [&](Config& config) { config.identity = first; });
  Volunteer copy(3, [](Config& config) { config.identity = invitation(2); });
  Volunteer moved(4, [](Config& config) { config.identity = invitation(2); });
  copy.dial(server);
  server.service().bind({{2, tls::publicKey(first.seed)}});
  ASSERT_TRUE(pump({&copy, &server}, [&] { return !copy.seen.downs.empty(); }));
  EXPECT_THAT(copy.dial(server).why, HasSubstr("bound to another machine"));
  EXPECT_THAT(server.dial(copy).why, HasSubstr("no longer invited"));
  EXPECT_EQ(anna.dial(server).record, server.record());
  server.service().bind({{2, std::nullopt}});
  EXPECT_EQ(moved.dial(server).record, server.record());
}

TEST(Links, AMemberCannotUseAnotherOnesRecord) {
  const auto by_secret = [](Config& config) {
    config.identity.reset();
    config.secret = bytesOf("job secret");
  };
  Volunteer server(1, by_secret), anna(2, by_secret);
  Stranger third(server.port());
  third.authenticate(server);
  third.send(
      Kind::link_hello,
      encodeLinkHello(
          {"papilio 1.0.0", Purpose::control, anna.record(), ProcessId{1}, 2, 0, "", "", {}}));
  ASSERT_TRUE(pump({&server}, [&] { return third.closed(); }));
  EXPECT_EQ(server.plane->counters().rejected_garbage, 1u);
  EXPECT_TRUE(server.service().list().empty());
}

TEST(Links, MailToAStoppedPeerIsBoundedAndArrivesBeforeTheGoodbye) {
  Volunteer a(1), b(2);
  a.dial(b);
  int posted = 0;
  for (; posted < 100 && a.service().post(b.record(), tls::Bytes(kMaxMailBytes)); ++posted)
    a.wait({});
  EXPECT_LT(posted, 20);
  ASSERT_TRUE(pump({&a, &b}, [&] { return b.access->mailbox.take({}) && --posted == 0; }));
  ASSERT_TRUE(a.service().post(b.record(), bytesOf("last")));
  a.plane->shutdown(0);
  ASSERT_TRUE(pump({&b}, [&] { return !b.seen.downs.empty(); }));
  EXPECT_EQ(b.seen.downs[0].cause, DownCause::bye);
  EXPECT_EQ(b.access->mailbox.take({}).value_or(Mailbox::Mail{}).content, "last");
}

}  // namespace
}  // namespace papilio::control::testing
