// The shortest round trip of a link. Pure: measurements in, an estimate out.
//
// The kernel's figure is not disturbed by a busy process, but it ends at the first TCP proxy, such
// as the port forwarding of Docker Desktop, WSL2 or `ssh -R`. Echoes between the two processes
// therefore confirm or replace it.
#pragma once

#include <algorithm>

#include "core/time.hpp"

namespace papilio::control {

class RoundTrip {
 public:
  void onKernel(Duration took) { keepShorter(kernel_, took); }
  void onEcho(Duration took) {
    keepShorter(echo_, took);
    echoes_ = std::min(echoes_ + 1, kEnoughEchoes);
  }

  // False while further echoes may still confirm the kernel's figure.
  bool settled() const { return confirmed() || echoes_ == kEnoughEchoes; }
  // Zero until there is a measurement.
  Duration value() const {
    if (echo_ == Duration{}) return kernel_;
    return confirmed() && kernel_ != Duration{} ? std::min(kernel_, echo_) : echo_;
  }

 private:
  static constexpr int kEnoughEchoes = 8;
  static constexpr Duration kSchedulingDelay = 5ms;

  static void keepShorter(Duration& shortest, Duration took) {
    shortest = shortest == Duration{} ? took : std::min(shortest, took);
  }
  bool confirmed() const { return echo_ != Duration{} && echo_ < 2 * kernel_ + kSchedulingDelay; }

  Duration kernel_{};
  Duration echo_{};
  int echoes_ = 0;
};

}  // namespace papilio::control
