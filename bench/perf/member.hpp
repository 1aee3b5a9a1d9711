// One rank of a team, in its own process.
#pragma once

#include <array>
#include <atomic>
#include <chrono>
#include <cstdint>
#include <string>

#include "perf/team.hpp"

namespace papilio::perf {

// Of a round, on the clock that all ranks share.
struct Span {
  std::chrono::steady_clock::time_point begin;
  std::chrono::steady_clock::time_point end;
};

struct Board {
  std::atomic<std::uint32_t> arrived{0};  // counts up for ever: a barrier ends at the next multiple
  std::array<std::array<Span, kMostRounds>, kMostRanks> spans{};
};

struct Place {
  std::uint32_t rank;
  std::uint32_t size;
  std::string transport;
  bool checked;  // payloads have checksums
  Board* board;
  int pipe;
};

// Orders: one of these, how many elements, how many rounds. Or: leave.
inline constexpr const char* kAllreduce = "allreduce";
inline constexpr const char* kBackToBack = "back-to-back";
inline constexpr const char* kCopies = "copies";
inline constexpr const char* kSums = "sums";
inline constexpr const char* kEnd = "end";

// Lives until it is told to end, or the pipe is closed. Never returns.
[[noreturn]] void live(const Place& place);

// Frames over a pipe: a length, then that many bytes. Both throw std::runtime_error when the other
// side is gone or silent for a minute.
void send(int pipe, const std::string& words);
std::string receive(int pipe);

}  // namespace papilio::perf
