// Ranks as processes of their own, with all of Papilio but torch and Python. They are told what to
// do over pipes, never over what is measured, so a rank that dies ends the run with an error.
#pragma once

#include <sys/types.h>

#include <cstdint>
#include <string>
#include <string_view>
#include <vector>

namespace papilio::perf {

inline constexpr std::uint32_t kMostRanks = 16;
inline constexpr std::uint32_t kMostRounds = 1000;  // of one order
inline constexpr std::uint32_t kTurn = 50;

// Lies in memory that all ranks share.
struct Board;

class Team {
 public:
  // `transport` as in Options: auto, ucx, shm. Not `checked`: payloads have no checksums, as with
  // integrity="header". Throws std::runtime_error, which names the rank.
  Team(std::uint32_t ranks, const std::string& transport, bool checked = true);
  ~Team();  // ends the ranks
  Team(const Team&) = delete;
  Team& operator=(const Team&) = delete;

  // Averages of float32 tensors with that many elements, one after the other, each from a common
  // start. Seconds per round, from the first rank's call until the last rank has its result. Throws
  // std::runtime_error.
  std::vector<double> allreduce(std::uint64_t numel, std::uint32_t rounds);
  // The same of turns, in each of which kTurn all-reduces follow each other at once.
  std::vector<double> backToBack(std::uint64_t numel, std::uint32_t turns);

  // The same of the memory work alone, all ranks at once: each copies a tensor of its own, or sums
  // as many arrays as there are ranks, each as long as a shard, in one pass.
  std::vector<double> copies(std::uint64_t numel, std::uint32_t rounds);
  std::vector<double> sums(std::uint64_t numel, std::uint32_t rounds);

 private:
  struct Member {
    pid_t pid;
    int pipe;  // both ways
  };
  std::vector<double> measured(std::string_view what, std::uint64_t numel, std::uint32_t rounds);
  std::string heard(std::uint32_t rank);
  void tell(const std::string& words);
  void end();

  Board* board_;
  std::vector<Member> members_;
};

}  // namespace papilio::perf
