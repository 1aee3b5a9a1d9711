// Runs the real Pipeline on all ranks in one thread, with the real Mesh as the barrier of each
// node. A seed decides how the ranks, their streams, NCCL and the network interleave.
#pragma once

#include <optional>

#include "slices/fake_fabric.hpp"
#include "slices/pipeline.hpp"
#include "slices/switchboard.hpp"
#include "slices/workload.hpp"

namespace papilio::slices::testing {

class Simulation {
 public:
  enum class State : std::uint8_t { running, winding_down, gave_up, finished };
  struct Outcome {
    State state = State::running;
    std::size_t moves = 0;                   // calls of advance() that did something
    std::vector<Pipeline::Outcome> batches;  // that have finished
    bool overlapped = false;  // it has launched a batch before the previous one had finished
  };
  struct Resignation {
    Rank rank;
    std::size_t after_moves;
    bool freezes_network;  // the ranks of other nodes then never learn of it
  };

  Simulation(const NodeSizes& sizes, std::uint64_t seed, std::uint64_t stripe_bytes);
  ~Simulation();

  // Returns the outcomes by rank when nothing can move any more. If all ranks have finished, it can
  // be called again. Throws std::logic_error if a rank would sleep although it has work.
  // Each rank adds the batches to its pipeline at its own times.
  std::vector<Outcome> run(const std::vector<Workload*>& batches,
                           std::optional<Resignation> resignation = {});

  Cluster cluster;
  FakeFabric fabric;

 private:
  struct Process;

  static bool addBatch(Process& process);
  bool step(Process& process);
  bool drive(Process& process);
  bool windDown(Process& process);
  static bool receiveFromSiblings(Process& process);
  void interleave(const std::vector<std::function<bool()>>& actors);

  const std::uint64_t stripe_bytes_;
  std::mt19937_64 random_;
  std::optional<Resignation> resignation_;
  std::vector<std::unique_ptr<Process>> processes_;
};

}  // namespace papilio::slices::testing
