// Decides which calls of a backend go to its Forwarder, and adapts them to what NCCL accepts. Every
// rank must decide alike without a vote, so the choice depends only on the call, on the earlier
// calls and on one exchange of offers.
#pragma once

#include "process_group/collectives/submitter.hpp"
#include "process_group/forwarding/forwarder.hpp"

namespace papilio::pg {

class Forwarding {
 public:
  struct Collective {
    const char* op;
    RoundShape shape;
    Call call;
    Tensors outputs;
    Tensors inputs;
  };
  // It gets the call's tensors, or contiguous copies.
  using Launch = std::function<WorkPtr(c10d::Backend& nccl, Tensors& outputs, Tensors& inputs)>;

  Forwarding(compat::Backend& backend, const GroupMembership& members, FaultPolicy& policy,
             Submitter& submitter)
      : backend_(backend), members_(members), policy_(policy), submitter_(submitter) {}

  // These return nothing if the call takes Papilio's own path. As with NCCL, the Work of a call
  // that is not asynchronous may be null.
  std::optional<WorkPtr> collective(Collective call, const Launch& launch);
  std::optional<WorkPtr> message(const char* op, const at::Tensor& tensor, int peer, bool sends);

  void startBlock();
  std::vector<WorkPtr> endBlock();
  std::shared_ptr<Forwarder> current() const;  // may be null

 private:
  bool agree(Forwarder& forwarder, c10::Device device);
  std::optional<WorkPtr> refuse(const char* op, const ContributorSet& failed);

  compat::Backend& backend_;
  const GroupMembership& members_;
  FaultPolicy& policy_;
  Submitter& submitter_;
};

}  // namespace papilio::pg
