// The c10d backend "papilio". It checks the arguments of torch's calls and forwards them to the
// classes in membership/ and collectives/. docs/collectives.md says which calls tolerate faults.
#pragma once

#include <torch/csrc/distributed/c10d/Backend.hpp>

#include <atomic>
#include <functional>
#include <string>

#include "process_group/collectives/allreduce_dispatcher.hpp"
#include "process_group/forwarding/forwarding.hpp"
#include "process_group/torch_compat.hpp"
#include "process_group/work/work.hpp"

namespace papilio::pg {

class BackendPapilio final : public compat::Backend {
 public:
  // Meets the other ranks at the store; see GroupMembership::startAt(). A `deferred` backend meets
  // nobody and has no members until reconfigure(). A process keeps its first secret.
  static c10::intrusive_ptr<BackendPapilio> atStore(c10d::Store& store, int rank, int size,
                                                    const GroupSpec& spec, Millis timeout,
                                                    const JobSecret& secret, bool deferred,
                                                    bool rejoin);
  // A backend that has no members yet; used by the functions that make groups.
  BackendPapilio(std::shared_ptr<Process> process, int rank, int size, GroupSpec spec,
                 Millis timeout);
  ~BackendPapilio() override;

  const std::string getBackendName() const override { return "papilio"; }
  c10::intrusive_ptr<Options> getBackendOptions() override;
  void setTimeout(Millis timeout) override;
  void setSequenceNumberForGroup() override {}
  // Collectives issued here; a coalesced call or block counts once, messages do not.
  std::uint64_t getSequenceNumberForGroup() override {
    return submitter_.coalescing().lastNumber();
  }
  void enableCollectivesTiming() override { submitter_.enableTiming(); }
  bool collectivesTimingEnabled() const override { return submitter_.timing(); }
  // Of the latest work that failed, or of abort(); SUCCESS again after reconfigure().
  c10d::ErrorType getError() override { return submitter_.ledger()->error(); }
  void abort() override;
  void shutdown() override;
  // shutdown() of every group of this process; without the interpreter lock.
  static void shutdownAll();
  // Waits for the script's collectives on GPUs, in all groups.
  static void awaitGpuCalls();

  // New groups of members of this one. They need neither the store nor the ranks left out, and they
  // begin at once when a member is dead: it is dead in the new group too. Members list the same
  // ranks of this group in the same order.
  bool supportsSplitting() const override { return true; }
  c10::intrusive_ptr<c10d::Backend> split(const c10::intrusive_ptr<c10d::Store>& store,
                                          const std::vector<int>& ranks,
                                          const c10::intrusive_ptr<Options>& opts) override;
  bool supportsShrinking() const override { return true; }
  c10::intrusive_ptr<c10d::Backend> shrink(const std::vector<int64_t>& excluded, int flags,
                                           const c10::intrusive_ptr<Options>& opts) override;
  // The members of several groups meet at a store.
  c10::intrusive_ptr<c10d::Backend> merge(const c10::intrusive_ptr<c10d::Store>& store,
                                          const c10::intrusive_ptr<Options>& opts, const int& rank,
                                          const int& size) override;

#ifdef C10D_BACKEND_HAS_RECONFIGURE
  bool supportsReconfigure() const override { return true; }
  c10d::ReconfigureHandle get_reconfigure_handle() const override;
  // Ends the membership that this backend has and takes on the one given. Blocks until all are
  // there; the Work says how it went. When it throws (wrong handles, a used uuid), nothing has
  // changed. When the Work fails, the backend has no members and waits for another reconfigure().
  // Not at the same time as a collective of another thread.
  WorkPtr reconfigure(const c10d::ReconfigureOptions& opts) override;
#endif

  // abort() runs these hooks on a separate thread before it ends the collectives.
  void registerAbortHook(int64_t id, compat::AbortHook hook) override {
    submitter_.ledger()->abortHooks().add(id, std::move(hook));
  }
  void unregisterAbortHook(int64_t id) override { submitter_.ledger()->abortHooks().remove(id); }
  void registerOnCompletionHook(WorkLedger::Hook&& hook) override;
  void registerCompletionHook(int64_t id, compat::CompletionHook hook) override;
  void unregisterCompletionHook(int64_t id) override { submitter_.ledger()->removeObserver(id); }
  void waitForPendingWorks() override;
  void addEphemeralTimeout(const Millis& by) override { submitter_.ledger()->extend(by); }

  WorkPtr allreduce(Tensors& tensors, const c10d::AllreduceOptions& opts) override;
  WorkPtr broadcast(Tensors& tensors, const c10d::BroadcastOptions& opts) override;
  WorkPtr allgather(std::vector<Tensors>& outputs, Tensors& inputs,
                    const c10d::AllgatherOptions& opts) override;
  WorkPtr all_gather_single(at::Tensor& output, at::Tensor& input,
                            const c10d::AllgatherOptions& opts) override;
  WorkPtr gather(std::vector<Tensors>& outputs, Tensors& inputs,
                 const c10d::GatherOptions& opts) override;
  WorkPtr scatter(Tensors& outputs, std::vector<Tensors>& inputs,
                  const c10d::ScatterOptions& opts) override;
  WorkPtr reduce(Tensors& tensors, const c10d::ReduceOptions& opts) override;
  WorkPtr reduce_scatter(Tensors& outputs, std::vector<Tensors>& inputs,
                         const c10d::ReduceScatterOptions& opts) override;
  WorkPtr reduce_scatter_single(at::Tensor& output, at::Tensor& input,
                                const c10d::ReduceScatterOptions& opts) override;
  WorkPtr alltoall(Tensors& outputs, Tensors& inputs, const c10d::AllToAllOptions& opts) override;
  WorkPtr all_to_all_single(at::Tensor& output, at::Tensor& input, std::vector<int64_t>& out_splits,
                            std::vector<int64_t>& in_splits,
                            const c10d::AllToAllOptions& opts) override;
  WorkPtr barrier(const c10d::BarrierOptions& opts) override;
  void monitoredBarrier(const c10d::BarrierOptions& opts, bool wait_all_ranks = false) override;

  // Sums sparse tensors in place; allreduce() hands them here. Done when it returns.
  WorkPtr allreduce_sparse(Tensors& tensors, const c10d::AllreduceOptions& opts) override;

  // Several collectives as one Work. Each is a round of its own; they run at the same time.
  WorkPtr allreduce_coalesced(Tensors& tensors,
                              const c10d::AllreduceCoalescedOptions& opts) override;
  WorkPtr allgather_coalesced(std::vector<Tensors>& outputs, Tensors& inputs,
                              const c10d::AllgatherOptions& opts) override;
  WorkPtr all_gather_single_coalesced(Tensors& outputs, Tensors& inputs,
                                      const c10d::AllgatherOptions& opts) override;
  WorkPtr reduce_scatter_single_coalesced(Tensors& outputs, Tensors& inputs,
                                          const c10d::ReduceScatterOptions& opts) override;
  WorkPtr gather_single(at::Tensor& output, at::Tensor& input,
                        const c10d::GatherOptions& opts) override;
  // What this thread issues in between is also covered by the Work that endCoalescing() returns. A
  // block that was never ended (torch does not end one whose body threw) is forgotten.
  void startCoalescing() override;
  WorkPtr endCoalescing() override;
  // batch_isend_irecv() then uses a block, without which NCCL's messages could block each other.
  bool supportsCoalescing() const override { return members_.spec().replaces_nccl; }

  WorkPtr send(Tensors& tensors, int to, int tag) override;
  WorkPtr recv(Tensors& tensors, int from, int tag) override;
  WorkPtr recvAnysource(Tensors& tensors, int tag) override;

  // For the Python package.
  GroupMembership& members() { return members_; }
  FaultPolicy& policy() { return policy_; }
  AllreduceDispatcher& allreduces() { return allreduce_; }
  FirstResults& firstResults() { return submitter_.firstResults(); }
  std::shared_ptr<engine::Group> group() const { return members_.group(); }
  const std::string& name() const { return members_.spec().name; }
  const Settings& settings() const { return members_.spec().settings; }
  engine::StatsMap engineStats();
  // Both first wait for the collectives on a device.
  Boundary boundary();  // engine::Group::boundary()
  void measureLinks();  // a collective; see GroupMembership::plan()
  void withdraw();      // GroupMembership::withdraw()
  void watchDevice(c10::Device device) { submitter_.watch(device); }
  // A new group of some members, which starts like a view. `rank` is this rank's place in it.
  c10::intrusive_ptr<BackendPapilio> subgroup(const std::string& name, const Rendezvous& met,
                                              int rank);
  // Another group of the same ranks, whose calls have their own order. A restarted rank has only
  // this one, and recalls the first results of both. Null if the members may change at any time.
  c10::intrusive_ptr<BackendPapilio> withOwnOrder();
  // Point to point, for what a new member is told; `channel` 0, 1, … keeps streams apart.
  WorkPtr sendState(const at::Tensor& tensor, int to, int channel);
  WorkPtr recvState(const at::Tensor& tensor, int from, int channel);

  static std::vector<GroupMembership::Snapshot> openGroups();
  // How many there are; asks no engine.
  static std::size_t openGroupCount();

 private:
  GroupSpec specFor(const std::string& name, const Options* opts) const;  // for a new group
  c10::intrusive_ptr<BackendPapilio> derive(const std::string& name, const std::vector<int>& ranks,
                                            const c10::intrusive_ptr<Options>& opts);
  Ring ring() const {
    return {static_cast<std::uint32_t>(rank_), static_cast<std::uint32_t>(size_)};
  }
  // NCCL gets that long for the forwarded calls that have not ended.
  void shutdown(Duration limit);
  WorkPtr exchange(Issue issue, bool sends, std::optional<int> peer, int tag);
  // For a collective that gives each rank another result.
  WorkPtr submitParts(Issue issue, const RoundShape& shape, Submitter::MakeStrict make);
  WorkPtr reduceScatter(Issue issue, const at::Tensor& output, const RoundShape& shape,
                        const std::vector<Buffer>& inputs);
  std::optional<WorkPtr> forwardMessage(const char* op, const Tensors& tensors, int peer,
                                        bool sends);
  // `part(i)` issues the i-th part, which has the i-th input.
  WorkPtr together(c10d::OpType type, const char* title, const Tensors& inputs, Tensors outputs,
                   const std::function<WorkPtr(std::size_t)>& part);

  GroupMembership members_;
  FaultPolicy policy_{*this, members_};
  Submitter submitter_{members_, policy_};
  Forwarding forwarding_{*this, members_, policy_, submitter_};
  AllreduceDispatcher allreduce_{members_, policy_, submitter_};
  std::atomic<bool> hooks_abandoned_{false};  // shutdown() need not wait for them again
  std::atomic<std::uint32_t> monitored_barriers_{0};
};

}  // namespace papilio::pg
