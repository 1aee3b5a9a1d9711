// The communicator between the ranks of one host over its lifetime: starts, time limits, failures
// and restarts. Only the device thread uses it.
#pragma once

#include <optional>
#include <string>

#include "engine/engine.hpp"
#include "fault/host_vote.hpp"
#include "process_group/device/device_op.hpp"
#include "process_group/device/host_calls.hpp"

namespace papilio::pg {

// A banned rank still takes part in collectives, whereas a suspect one has been evicted.
ContributorSet liveRanks(engine::Group& group);
Time steadyNow();

class HostLink {
 public:
  using Make = std::function<c10::intrusive_ptr<c10d::Backend>(
      const std::string& name, const std::string& key, int rank, int size)>;
  struct Config {
    std::string name;  // of the backend, or "auto"
    std::string key;   // identifies this group, view and host
    Rank me;
    Duration patience;
    bool slices;  // it will also reduce-scatter and all-gather
    Make make;
    std::function<void(const std::string&)> warn;
  };
  explicit HostLink(Config config) : config_(std::move(config)) {}

  // Fills in what the ballot says about the communicator and the GPU.
  void describe(fault::HostBallot& ballot, c10::Device device);
  // Starts or closes the communicator, as the plan says.
  void follow(const fault::HostPlan& plan, Seq vote, DeviceOp& op,
              const std::weak_ptr<engine::Group>& group);
  Communicator* communicator() { return communicator_ ? &*communicator_ : nullptr; }
  // Ends the communicator if one of the calls has failed or cannot finish. Returns false after such
  // a failure, and their tensors must then not be used again.
  bool check(HostCalls& calls, engine::Group& group);
  // The same, until all calls have ended.
  bool await(HostCalls& calls, engine::Group& group);
  void fail(const std::string& why, bool for_good);
  // Ends the communicator and waits briefly for that.
  void shutdown();

 private:
  bool pollStarted();

  const Config config_;
  std::optional<Communicator> communicator_;
  Seq started_by_;
  Time started_at_{};
  Duration blocking_limit_{};
  ContributorSet connected_;
  fault::RestartBackoff backoff_;
  std::string failed_test_;  // why the communicator's self-test has failed; the next vote judges it
  std::string last_warning_;
};

}  // namespace papilio::pg
