// The connections of one group to its other nodes over their lifetime: starts, the choice of a
// route, failures and restarts. Only the device thread uses it.
#pragma once

#include <c10/core/Device.h>

#include <optional>

#include "fault/nccl_route.hpp"
#include "process_group/device/gpu_buffers.hpp"
#include "process_group/device/gpu_support.hpp"
#include "slices/network.hpp"

namespace papilio::pg {

class NetworkLink {
 public:
  struct Config {
    Rank me;
    Duration patience;
    RouteChoice choice;
    std::function<void(const std::string&)> inform;
    std::function<void(const std::string&)> warn;
  };
  using Slabs = std::array<slices::Lease, 2>;  // by place

  explicit NetworkLink(Config config) : config_(std::move(config)) {}

  // Fills in the ballot's part about the network. The first call starts to prepare the kernels.
  void describe(fault::HostBallot& ballot, c10::Device device);
  // Null unless the network has passed its self-test.
  slices::Network* network() { return tests_ ? &*network_ : nullptr; }
  // That of the calls which a vote can open now.
  GpuBuffers::Layout layout() const {
    return network_ ? network_->plan().nodeSize() : GpuBuffers::kInPlace;
  }
  bool exists() const { return network_.has_value(); }
  // Fills in what the hardware and the self-test say about NCCL as another route.
  void describe(fault::NcclRouteTrial::Facts& facts) const;
  // Completes the slabs that the tested routes need, and enters the routes that have one.
  void reserve(fault::HostBallot& ballot, Slabs& slabs);
  static slices::Lease slabFor(fault::GpuRoute route, const Slabs& slabs);

  // Starts or closes the network, as the plan says.
  void follow(const fault::AttemptPlan& plan, Seq vote, const std::weak_ptr<engine::Group>& group);
  // Logs the route at its first use, as a warning if the hardware offers a faster one.
  void onChosen(fault::GpuRoute route);
  // A fault of a peer is expected to be reported by the next collective, and so needs no warning.
  void fail(const std::string& why, bool warns);
  void onCorrupt(fault::GpuRoute route);
  void close();

 private:
  const GpuSupport* pollSupport(c10::Device device);
  void pollStarted();
  std::string obstacleTo(fault::GpuRoute route) const;
  fault::GpuRoute expectedRoute() const;

  const Config config_;
  std::optional<c10::Device> device_;
  std::shared_future<GpuSupport> support_;
  bool lacks_kernels_ = false;
  bool has_card_ = false;
  std::optional<slices::Network> network_;
  fault::Instance instance_;
  std::optional<slices::Network::Tests> tests_;
  fault::RestartBackoff backoff_;
  bool start_has_failed_ = false;
  std::optional<fault::GpuRoute> announced_;
  std::string last_warning_;
};

}  // namespace papilio::pg
