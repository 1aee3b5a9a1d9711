// Two Failover machines on a network that delays, reorders and loses messages at random.
#include "ucx_transport/failover.hpp"

#include <gtest/gtest.h>

#include <algorithm>
#include <array>
#include <random>

namespace papilio::ucx {
namespace {

using enum Failover::Action;

struct Simulation {
  explicit Simulation(unsigned seed) : random(seed) {}

  struct Packet {
    unsigned from;
    Failover::Effect effect;
    bool is_completion;
  };
  struct Count {
    int arrived = 0;
    int completed = 0;
    int readers = 0;
  };

  void perform(unsigned side, const Failover::Effect& effect) {
    const Message& message = effect.message;
    if (effect.action == send_by_rdma || effect.action == send_by_tcp) {
      packets.push_back({side, effect, false});
      if (message.tag.kind != Kind::numbered) return;
      packets.push_back({side, effect, true});
      ++counts[message.token].readers;
      repeats += effect.action == send_by_tcp ? 1 : 0;
    } else if (effect.action == complete) {
      EXPECT_EQ(counts[message.token].readers, 0);
      ++counts[message.token].completed;
    }
  }

  void deliver() {
    std::swap(packets[random() % packets.size()], packets.back());
    const auto [from, effect, is_completion] = packets.back();
    packets.pop_back();
    if (is_completion) {
      --counts[effect.message.token].readers;
      sides[from].onSendDone(effect.message.tag.number, true);
    } else if (effect.action == send_by_tcp || random() % 20 != 0) {
      if (sides[1 - from].onReceive(effect.message.tag)) ++counts[effect.message.token].arrived;
    }
  }

  void step(bool sending) {
    const unsigned side = random() % 2;
    if (sending && sides[side].usesRdma() && random() % 4 == 0) {
      counts.emplace_back();
      perform(side, {send_by_rdma, sides[side].add({.token = counts.size() - 1})});
    }
    if (sides[side].needsTicks() && random() % 15 == 0) sides[side].onTick();
    if (random() % 2000 == 0) sides[side].onEndpointFailed();
    if (!packets.empty()) deliver();
    sides[side].takeEffects(effects);
    for (const auto& effect : effects) perform(side, effect);
  }

  std::mt19937 random;
  std::array<Failover, 2> sides;
  std::vector<Packet> packets;
  std::vector<Failover::Effect> effects;
  std::vector<Count> counts;  // by token
  int repeats = 0;
};

TEST(Failover, DeliversAndCompletesEveryMessageOnce) {
  int repeats = 0;
  for (unsigned seed = 0; seed < 500; ++seed) {
    Simulation run(seed);
    run.sides[0].onReceive({});
    for (int step = 0; step < 3000; ++step) run.step(step < 1000);
    for (const auto& count : run.counts) {
      ASSERT_EQ(count.arrived, 1) << "seed " << seed;
      ASSERT_EQ(count.completed, 1) << "seed " << seed;
    }
    repeats += run.repeats;
  }
  EXPECT_GT(repeats, 1000);
}

TEST(Failover, ReportsAnOutageOnceAndOnlyIfThePeerAnswersOverTcp) {
  for (const bool answers : {false, true}) {
    Failover failover;
    failover.onReceive({});
    for (int tick = 0; tick < 3 * Failover::kPingsBeforeReport; ++tick) {
      failover.onTick();
      if (answers) failover.onReceive({Kind::ping_reply});
    }
    std::vector<Failover::Effect> effects;
    failover.takeEffects(effects);
    EXPECT_EQ(std::ranges::count(effects, report_outage, &Failover::Effect::action),
              answers ? 1 : 0);
  }
}

}  // namespace
}  // namespace papilio::ucx
