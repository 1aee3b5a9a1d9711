// Owns the current members of one process group and every change to them. Each set of members is an
// engine group of its own. fault/membership has the rules that decide on a change.
#pragma once

#include <atomic>
#include <map>
#include <mutex>
#include <set>

#include "engine/origin.hpp"
#include "process_group/membership/planning.hpp"

namespace papilio::pg {

enum class Standing : std::uint8_t {
  member,
  // The others have continued without this rank. Until its step ends and it withdraws, its
  // collectives are answered as if it were alone.
  evicted,
  // The rank waits for admission. Its collectives complete with its own values.
  alone,
};

// A weak reference to it does not delay the store's destructor, as one of torch's would.
using SharedStore = std::shared_ptr<const c10::intrusive_ptr<c10d::Store>>;

// Thread-safe, but members must not change while another thread issues a collective.
class GroupMembership {
 public:
  // `on_change` runs under the lock whenever new members take effect.
  GroupMembership(std::shared_ptr<Process> process, GroupSpec spec, Ring ring, Millis timeout,
                  std::function<void(Ring)> on_change);

  const GroupSpec& spec() const { return spec_; }
  const JobSecret& secret() const { return secret_; }
  std::uint64_t number() const { return identity_; }  // among the backends of this process
  Millis timeout() const { return timeout_; }
  void setTimeout(Millis timeout);
  Millis effective(Millis timeout) const;  // the group's timeout, unless the call has set one
  bool forked() const { return !origin_.here(); }
  void requireOwnProcess(const char* what) const;

  // The first members. Both throw DistBackendError, which names the ranks that are missing.
  // With `rejoin`, the rank may replace a process that died, and is then alone until install().
  void startAt(c10d::Store& store, bool rejoin);
  void enter(const Rendezvous& met);  // in view 0, the rank is alone

  // A collective that renews the plan of a group on the internet. Other groups do nothing.
  void plan(Measure measure);
  std::optional<Planned> planned() const;

  // Changes to the next view. It starts without members that arrive a patience later than most.
  void install(const Rendezvous& next);
  // Leaves the group and is alone; to come back as a joiner.
  void withdraw();
  // After an error the group has no members. If the call throws, nothing has changed.
  fault::RoundError reconfigure(std::int64_t uuid, const Rendezvous& met, Rank rank,
                                Millis timeout);
  // Counts these changes. Rounds are numbered from 1 after each.
  std::uint64_t generation() const { return generation_; }

  // The membership that a decision leads to; the same on all members.
  Rendezvous following(const NextView& next) const;
  // The members of a new group that is made of `ranks`. `key` names the request.
  Rendezvous derive(const std::string& key, const std::vector<int>& ranks);

  void abort();
  // Leaves the group. The caller gets the process, whose last reference stops the engine.
  std::shared_ptr<Process> shutdown();

  Standing standing() const { return *standing_; }
  // Completions record an eviction here, and may outlive this object.
  const std::shared_ptr<std::atomic<Standing>>& sharedStanding() const { return standing_; }
  // Throws DistBackendError if the collective `op` cannot be issued.
  std::shared_ptr<const ActiveGroup> active(const char* op) const;
  std::shared_ptr<const ActiveGroup> current() const;  // may be null
  // Also answers after shutdown(). Throws in a forked child and when there are no members.
  std::shared_ptr<engine::Group> group() const;
  std::shared_ptr<Process> process() const;  // throws after shutdown()
  Ring ring() const;
  Rendezvous rendezvous() const;
  bool isShutDown() const;
  // Connects to processes; see engine::Engine::reachable().
  std::pair<std::size_t, std::size_t> meetMembers(const std::vector<std::string>& records);
  // The store that the group met at, until shutdown(); null for a group that met at none.
  c10::intrusive_ptr<c10d::Store> store() const;
  void keepStore(SharedStore store);

  // A group of this process that is open, for onlookers; any thread. Before its first
  // reconfigure() it has no `group`.
  struct Snapshot {
    std::string name;
    int rank = 0;
    int size = 0;
    std::shared_ptr<engine::Group> group;
    engine::StatsMap engine;
    fault::Mode mode = fault::Mode::consistent;
  };
  std::optional<Snapshot> snapshot() const;  // empty after shutdown() and in a forked child

 private:
  // A view keeps the previous group until the new one has started, because other members may still
  // need results from it. Other changes leave the previous group first.
  enum class Previous : std::uint8_t { retire, leave };
  // Waits for the members of a new group. It returns false or throws if the group does not start.
  using Await = std::function<bool(const ActiveGroup&)>;
  bool replace(const Rendezvous& met, Rank rank, Millis timeout, Previous previous,
               const Await& await);
  void beAlone(Rendezvous met);
  std::string label() const;

  const GroupSpec spec_;
  const JobSecret secret_;  // outlives the process object, for the store entries at exit
  const std::function<void(Ring)> on_change_;
  const engine::Origin origin_;
  const std::uint64_t identity_ = Process::nextGroupNumber();
  const std::shared_ptr<std::atomic<Standing>> standing_ =
      std::make_shared<std::atomic<Standing>>(Standing::member);
  std::atomic<Millis> timeout_;
  std::atomic<std::uint64_t> generation_{0};

  std::mutex change_mutex_;  // held during a change of members
  std::set<std::int64_t> used_uuids_;
  std::uint64_t times_alone_ = 0;

  mutable std::mutex state_mutex_;  // guards the following
  std::shared_ptr<Process> process_;
  SharedStore store_;
  std::shared_ptr<const ActiveGroup> active_;
  std::shared_ptr<engine::Group> forming_;  // of a change under way, so that abort() reaches it
  Ring ring_;
  Rendezvous met_;
  std::optional<Planned> planned_;
  const char* no_group_ = "it has no members yet; call reconfigure() first";  // why active_ is null
  std::map<std::string, std::uint64_t> derived_;  // groups made of this one, by name and ranks
};

}  // namespace papilio::pg
