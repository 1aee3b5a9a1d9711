// Goodput against a link of known rate, over which a sender sends now and then.
#include "engine/peers/goodput.hpp"

#include <gtest/gtest.h>

#include <random>

namespace papilio::engine {
namespace {

constexpr std::uint64_t kMessage = 256 << 10;

// What a receiver sees of that link: a message each time when the wire has carried it, or, after it
// was away, all that came meanwhile at once.
class Link {
 public:
  Link(Goodput& goodput, double rate) : goodput_(goodput), rate_(rate) {}
  void carry(int messages) {
    for (int i = 0; i < messages; ++i) {
      now_ += fromSeconds(static_cast<double>(kMessage) / rate_);
      goodput_.onReceived(now_, seq_, kMessage, ++emptied_);
    }
  }
  void carryWhileAway(int messages) {
    now_ += fromSeconds(static_cast<double>(kMessage) * messages / rate_);
    ++emptied_;
    for (int i = 0; i < messages; ++i)
      goodput_.onReceived(now_ + i * 20us, seq_, kMessage, emptied_);
    now_ += messages * 20us;
  }
  // Until the next collective.
  void pause(Duration length) {
    now_ += length;
    ++seq_.value;
  }

 private:
  Goodput& goodput_;
  double rate_;
  Time now_ = Time(1s);
  Seq seq_{1};
  std::uint64_t emptied_ = 0;
};

constexpr double kRates[] = {1.25e6, 12.5e6, 125e6, 1.25e9};  // 10 Mbit/s to 10 Gbit/s

TEST(Goodput, IsThatOfTheLinkWhateverTheSenderDoesBetween) {
  for (const double rate : kRates) {
    Goodput goodput;
    Link link(goodput, rate);
    std::minstd_rand random(1);
    for (int step = 0; step < 40; ++step) {
      link.carry(12 + static_cast<int>(random() % 30));
      link.pause(std::chrono::milliseconds(random() % 5000));
    }
    EXPECT_NEAR(goodput.bytesPerSecond() / rate, 1.0, 0.05) << rate;
  }
}

TEST(Goodput, IsNotThatOfTheBuffersAfterAPause) {
  for (const double rate : kRates) {
    Goodput goodput;
    Link link(goodput, rate);
    for (int i = 0; i < 60; ++i) {
      link.carry(4);
      link.carryWhileAway(6);
    }
    EXPECT_NEAR(goodput.bytesPerSecond() / rate, 1.0, 0.1) << rate;
  }
}

TEST(Goodput, IsUnknownWhileOnlySingleMessagesCome) {
  Goodput goodput;
  Link link(goodput, 12.5e6);
  EXPECT_EQ(goodput.bytesPerSecond(), 0);
  for (int i = 0; i < 100; ++i) {
    link.carry(1);
    link.pause(100ms);  // like a slow link would
  }
  EXPECT_EQ(goodput.bytesPerSecond(), 0);
}

}  // namespace
}  // namespace papilio::engine
