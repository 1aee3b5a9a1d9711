// Sums the device tensors of a host's ranks with another c10d backend, usually NCCL
// (docs/adr/0015). The ranks vote before and after each sum, and stage the tensor through host
// memory unless both votes are unanimous. It owns the communicator, and runs on the device thread.
#pragma once

#include <optional>
#include <string>

#include "process_group/device/ballots.hpp"
#include "process_group/device/communicator.hpp"
#include "process_group/device/device_op.hpp"
#include "process_group/device/host_sum.hpp"

namespace papilio::pg {

class HostBackend {
 public:
  using Make = std::function<c10::intrusive_ptr<c10d::Backend>(
      const std::string& name, const std::string& key, int rank, int size)>;
  struct Config {
    std::string name;
    std::string key;  // identifies this group, view and host
    Rank me;
    std::uint32_t size;
    ContributorSet local;
    bool only_host;
    fault::GroupOptions options;
    Make make;
  };
  explicit HostBackend(Config config) : config_(std::move(config)) {}

  HostSum newSum(const at::Tensor& tensor) const;  // for any thread
  // Returns true if the all-reduce is complete. Otherwise `request` is ready to be submitted.
  bool run(const HostSum& sum, Ballots& ballots, DeviceOp& op, engine::AllreduceRequest& request);
  // Ends the communicator and waits briefly for that. The device thread must have ended.
  void shutdown();

 private:
  fault::HostBallot prepareBallot(const HostSum& sum, engine::Group& group);
  bool pollStarted();
  void start(const ContributorSet& ranks, Seq vote, c10::Device device);
  // Returns an undefined tensor after a failure.
  at::Tensor reduce(const HostSum& sum, const fault::HostPlan& plan, const RoundShape& shape,
                    engine::Group& group, c10::Stream stream);
  void fail(const std::string& why);

  const Config config_;
  std::optional<Communicator> communicator_;
  Seq started_by_;
  Time started_at_{};
  ContributorSet connected_;
  std::int64_t largest_ = 0;  // elements of any tensor so far
  fault::RestartBackoff backoff_;
};

}  // namespace papilio::pg
