// Builds the engine group for one set of members.
#pragma once

#include <functional>
#include <memory>

#include "process_group/collectives/strict_requests.hpp"
#include "process_group/device/nccl_request.hpp"
#include "process_group/membership/rendezvous.hpp"
#include "process_group/options.hpp"
#include "process_group/process.hpp"

namespace papilio::pg {

using Millis = std::chrono::milliseconds;

class BackendPapilio;
class Forwarder;
class GpuAverager;
// What a group tells its creator, and asks of it. All may be empty.
struct Listeners {
  std::function<void(const std::string& group, const fault::Event&)> on_event;  // callback threads
  // A group was made from this one (split, shrink, merge); in the thread that made it.
  std::function<void(const c10::intrusive_ptr<BackendPapilio>&)> on_group;
  MakeNccl make_nccl;
  std::function<bool()> reaches_store;  // the one at which make_nccl lets hosts meet
};

// What stays the same when the members of a process group change.
struct GroupSpec {
  std::string name;
  Settings settings;
  Listeners listeners;
  bool replaces_nccl = false;  // the script has asked for NCCL
};

// What a collective needs to know of the current members. A change of members replaces all of it.
struct ActiveGroup {
  Ring ring;
  Topology topology;
  bool internet = false;                  // see fault::GroupOptions
  std::shared_ptr<GpuAverager> averager;  // null if device tensors are always staged
  std::shared_ptr<Forwarder> forwarder;   // null if no call can go straight to NCCL
  std::shared_ptr<CallbackThreads> callbacks;
  std::shared_ptr<engine::Group> group;
  // The rank that has sent different results to different ranks, or -1.
  std::shared_ptr<std::atomic<int>> faulty_reducer = std::make_shared<std::atomic<int>>(-1);
};

// The members need not be connected yet. `previous` may be null.
ActiveGroup openGroup(Process& process, const GroupSpec& spec, const Rendezvous& met, Rank rank,
                      Millis timeout, const ActiveGroup* previous);

}  // namespace papilio::pg
