// Runs a dense all-reduce with the algorithm that core/selector.hpp chooses.
#pragma once

#include "process_group/collectives/submitter.hpp"

namespace papilio::pg {

class AllreduceDispatcher {
 public:
  AllreduceDispatcher(const GroupMembership& members, FaultPolicy& policy, Submitter& submitter)
      : members_(members), policy_(policy), submitter_(submitter) {}

  // A `codec` other than raw replaces the group's. `clipping` needs a tolerant average.
  WorkPtr run(const at::Tensor& tensor, const c10d::AllreduceOptions& opts,
              Codec codec = Codec::raw, const std::shared_ptr<engine::Clipping>& clipping = {});

 private:
  bool votes(const RoundShape& shape, const ActiveGroup& active) const;
  // Returns null if the call has to be submitted. That also cancels the fast path for the peers.
  WorkPtr sumAtOnce(const at::Tensor& tensor, const Call& call, Tried& tried);
  WorkPtr submitSum(Issue issue, const RoundShape& shape, Algorithm algorithm,
                    const ActiveGroup& active, const std::shared_ptr<engine::Clipping>& clipping);

  const GroupMembership& members_;
  FaultPolicy& policy_;
  Submitter& submitter_;
};

}  // namespace papilio::pg
