// The communicator of a group's fault-tolerant sums over its lifetime: starts, time limits,
// failures and restarts. It connects the ranks of one host, or of all hosts if NCCL is the route
// between them. It passes from one view of a group to the next. Only the device thread uses it.
#pragma once

#include <optional>
#include <string>

#include "engine/engine.hpp"
#include "fault/nccl_route.hpp"
#include "process_group/device/device_op.hpp"
#include "process_group/device/host_calls.hpp"
#include "process_group/device/nccl_request.hpp"

namespace papilio::pg {

// A banned rank still takes part in collectives, whereas a suspect one has been evicted.
ContributorSet liveRanks(engine::Group& group);
Time steadyNow();

class HostLink {
 public:
  struct Config {
    std::string name;  // of the backend, or "auto"
    std::string key;   // identifies this group and view
    Rank me;
    ContributorSet local;  // the ranks of this host
    Duration patience;
    bool slices;  // it will also reduce-scatter and all-gather
    MakeNccl make;
    std::function<void(const std::string&)> warn;
  };
  HostLink();

  // Precedes the other calls of a view. The votes keep the communicator while the same processes
  // have the same ranks.
  void enter(const Config& config, const std::weak_ptr<engine::Group>& group);
  // Fills in what the ballot says about the communicator and the GPU.
  void describe(fault::HostBallot& ballot, c10::Device device);
  void describe(fault::NcclRouteTrial::Facts& facts) const;
  // Starts or closes the communicator, as the plan says.
  void follow(const fault::HostPlan& plan, Seq vote, DeviceOp& op);
  std::shared_ptr<Communicator> communicator() const;  // throws if there is none
  // Ends the communicator if one of the calls has failed. Returns false after such a failure, and
  // their tensors must then not be used again.
  bool check(HostCalls& calls, engine::Group& group) { return poll(calls, group, {}).has_value(); }
  // The same, until all calls have ended.
  bool await(HostCalls& calls, engine::Group& group);
  void fail(const std::string& why, bool for_good);
  void close();
  void onSuccess() { last_warning_.clear(); }
  // Ends the communicator and waits briefly for that.
  void shutdown();

 private:
  class Limits;

  bool pollStarted();
  void judgeSelfTest(bool undisturbed);
  // Returns whether the calls have ended, or nothing if they have failed.
  std::optional<bool> poll(HostCalls& calls, engine::Group& group, Duration limit);

  Config config_{};
  const std::shared_ptr<Limits> limits_;
  std::shared_ptr<Communicator> communicator_;
  fault::Instance instance_;
  Time started_at_{};
  bool has_tested_slices_ = false;
  bool spans_hosts_ = false;
  int failed_spans_ = 0;  // starts between hosts that have failed in a row
  fault::RestartBackoff backoff_;
  std::optional<SelfTestFailed> failed_test_;  // the next vote judges it
  std::string last_warning_;
};

}  // namespace papilio::pg
