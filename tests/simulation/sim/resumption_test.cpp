// Both ends of a link's channel in virtual time. Connections are reset or stall at any moment,
// their handshakes overlap, and the network goes down.
#include "core/resumption.hpp"

#include <gtest/gtest.h>

#include <list>

#include "core/redial.hpp"
#include "sim/random.hpp"

namespace papilio::sim {
namespace {

class LinkWorld {
 public:
  explicit LinkWorld(std::uint64_t seed) : random_(seed) {
    if (seed % 3 != 2) ends_[seed % 3].can_dial = false;
  }

  void run(Duration duration, bool faults) {
    for (const Time until = now_ + duration; now_ < until; now_ += 20ms) {
      offline_ = faults && offline_ != random_.chance(offline_ ? 0.01 : 0.003);
      for (const int side : {0, 1}) act(side, faults);
      for (Wire& wire : wires_) carry(wire, faults);
      wires_.remove_if([](const Wire& wire) { return wire.closed[0] && wire.closed[1]; });
    }
  }

  void expectSettled() const {
    EXPECT_EQ(ends_[0].wire, ends_[1].wire);
    for (const int side : {0, 1}) {
      EXPECT_TRUE(ends_[side].delivered == ends_[1 - side].pushed);
      EXPECT_EQ(ends_[side].state.retainedBytes() + ends_[side].state.unsentBytes(), 0u);
    }
  }

  int adoptions = 0;
  int duplicates = 0;

 private:
  using Payload = std::vector<std::byte>;
  struct Frame {
    enum class Kind : std::uint8_t { call, answer, message, acknowledgement } kind;
    std::uint64_t number = 0;
    Payload payload{};
  };
  struct Wire {
    std::uint64_t number;
    int dialer;
    Time dialed;
    std::array<std::deque<Frame>, 2> to{};
    std::array<bool, 2> closed{};
    bool stalled = false;
  };
  struct End {
    explicit End(bool odd) : state(odd), redial(odd) {}
    Resumption state;
    Redial redial;
    bool can_dial = true;
    Wire* wire = nullptr;
    std::vector<Payload> pushed, delivered;
  };

  void act(int side, bool sends) {
    End& end = ends_[side];
    if (sends && random_.chance(0.3)) {
      end.pushed.emplace_back(random_.between(1, 9), static_cast<std::byte>(random_.bits()));
      end.state.push(end.pushed.back());
    }
    const auto path = end.state.healthy(now_, 40ms) ? Redial::Path::direct : Redial::Path::none;
    const bool needless = sends && random_.chance(0.01);  // as when a direct route appears
    if ((end.redial.look(now_, path, true).direct || needless) && end.can_dial) {
      wires_.push_back({end.state.propose(), side, now_});
      wires_.back().to[1 - side].push_back({Frame::Kind::call, end.state.received()});
    }
    if (const auto count = end.state.takeAcknowledgement(now_)) {
      end.wire->to[1 - side].push_back({Frame::Kind::acknowledgement, *count});
    }
    for (auto room = random_.between(0, 8); room > 0; --room) {
      if (const auto* message = end.state.next()) {
        end.wire->to[1 - side].push_back({Frame::Kind::message, message->number, message->bytes});
      }
    }
  }

  void carry(Wire& wire, bool faults) {
    wire.stalled = wire.stalled || (faults && random_.chance(0.003));
    for (const int side : {0, 1}) {
      const bool expired = ends_[side].wire != &wire && now_ - wire.dialed > 7s;
      if (expired || (faults && random_.chance(0.005))) close(wire, side);
      if (wire.stalled || offline_) continue;
      while (!wire.closed[side] && !wire.to[side].empty() && random_.chance(0.8)) {
        receive(wire, side, wire.to[side].front());
        wire.to[side].pop_front();
      }
      if (wire.closed[1 - side] && random_.chance(0.3)) close(wire, side);
    }
  }

  void close(Wire& wire, int side) {
    wire.closed[side] = true;
    if (ends_[side].wire != &wire) return;
    ends_[side].wire = nullptr;
    ends_[side].state.onClosed();
  }

  void receive(Wire& wire, int side, const Frame& frame) {
    End& end = ends_[side];
    if (frame.kind <= Frame::Kind::answer) {
      if (!end.state.adopt(now_, wire.number, frame.number)) return close(wire, side);
      if (Wire* old = std::exchange(end.wire, &wire)) close(*old, side);
      if (side != wire.dialer)
        wire.to[1 - side].push_back({Frame::Kind::answer, end.state.received()});
      ++adoptions;
    } else if (frame.kind == Frame::Kind::acknowledgement) {
      ASSERT_TRUE(end.state.onAcknowledged(frame.number));
    } else {
      const auto arrival = end.state.onMessage(frame.number, frame.payload.size());
      ASSERT_NE(arrival, Resumption::Arrival::invalid);
      if (arrival == Resumption::Arrival::fresh) end.delivered.push_back(frame.payload);
      duplicates += arrival == Resumption::Arrival::duplicate ? 1 : 0;
    }
    end.state.onBytes(now_);
  }

  Random random_;
  Time now_{};
  bool offline_ = false;
  std::array<End, 2> ends_{End(true), End(false)};
  std::list<Wire> wires_;
};

TEST(Resumption, EveryMessageArrivesOnceAndInOrderAndBothEndsKeepOneConnection) {
  int adoptions = 0, duplicates = 0;
  for (std::uint64_t seed = 0; seed < 1000 && !HasFailure(); ++seed) {
    SCOPED_TRACE(seed);
    LinkWorld world(seed);
    world.run(20s, true);
    world.run(8s, false);
    world.expectSettled();
    const int settled = world.adoptions;
    world.run(5s, false);
    EXPECT_EQ(world.adoptions, settled);
    adoptions += settled;
    duplicates += world.duplicates;
  }
  EXPECT_GT(adoptions, 10'000);
  EXPECT_GT(duplicates, 100);
}

TEST(Resumption, ImpossibleCountsAreRefusedAndRetentionIsBounded) {
  Resumption end(true);
  EXPECT_FALSE(end.adopt({}, 2, 1));
  ASSERT_TRUE(end.adopt({}, 2, 0));
  EXPECT_EQ(end.onMessage(1, 0), Resumption::Arrival::invalid);
  end.push(std::vector<std::byte>(Resumption::kMostUnacknowledged));
  end.push({});
  EXPECT_FALSE(end.onAcknowledged(1));
  EXPECT_NE(end.next(), nullptr);
  EXPECT_EQ(end.next(), nullptr);
  EXPECT_TRUE(end.onAcknowledged(1));
  EXPECT_NE(end.next(), nullptr);
}

TEST(Redial, ADeadPeerCostsTheForwardersLittle) {
  Redial redial(true);
  int calls = 0;
  for (Time now{}; now < Time{30min}; now += 100ms) {
    calls += redial.look(now, Redial::Path::none, false).relayed ? 1 : 0;
  }
  EXPECT_GE(calls, 30);
  EXPECT_LE(calls, 60);
}

}  // namespace
}  // namespace papilio::sim
