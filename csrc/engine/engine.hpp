// Each process has one engine with one progress thread. It feeds events to the groups' protocol
// machines, and performs their effects on the transport and the control plane. It does not know
// torch.
#pragma once

#include <cstdint>
#include <functional>
#include <future>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "core/ids.hpp"
#include "core/link_plan.hpp"
#include "core/round_shape.hpp"
#include "core/time.hpp"
#include "core/view.hpp"
#include "engine/control_plane.hpp"
#include "engine/fast_path/attempt.hpp"
#include "engine/transport.hpp"
#include "fault/host_share.hpp"
#include "fault/options.hpp"
#include "fault/report.hpp"

namespace papilio::engine {

class Clipping;  // engine/validation/clipping.hpp

// Creates the engine's transport and control plane. Both factories run on the progress thread, and
// the drive lock outlives what they create.
struct TransportFactory {
  std::function<std::unique_ptr<Transport>(TransportObserver&, ProcessId self)> transport;
  std::function<std::unique_ptr<ControlPlane>(ControlObserver&, PeerHello self, DriveLock&)>
      control;
};

enum class LogLevel : std::uint8_t { debug, info, warn, error, off };
using LogFn = std::function<void(LogLevel, const std::string& line)>;

struct EngineConfig {
  TransportFactory transports;
  LogFn log;             // one line per event; called on the progress thread
  std::string versions;  // goes into the handshake
};

struct GroupConfig {
  std::string name;  // for people
  GroupId id;
  Rank rank;
  std::uint32_t size = 1;
  // ControlPlane::localRecord() of every member, by rank.
  std::vector<std::string> records;
  fault::GroupOptions options;
  std::size_t report_history = 256;
  // Called on the progress thread; must not block and must not take the interpreter lock.
  std::function<void(const fault::Event&)> on_event;
  // Membership. A group is one view; the next view is a group of its own (Group::boundary).
  ViewNumber view{1};
  std::uint64_t boundaries = 0;  // reached before this view
  ContributorSet absent;         // slots without a process; their records are not looked at
  Reason absent_because = Reason::dead;
  ContributorSet fresh;               // members that were not in the view before
  ContributorSet returned;            // members that have missed steps of the job
  std::vector<std::uint32_t> places;  // by rank; members with equal numbers share a host
};

// How a collective ended. Exactly one per submission.
struct Completion {
  Seq seq;
  fault::Report report;
  fault::RoundError error;   // kind none: success
  std::optional<Rank> peer;  // of a message: the other side
  bool abandoned = false;    // by an engine that has failed: nobody knows what it has written
};
// Runs once, on the thread that drives the engine or submits, after the last access to the user's
// memory. Must not block and must not take the interpreter lock.
using DoneFn = std::move_only_function<void(const Completion&)>;

// What an AllreduceRequest needs besides its tensor.
struct Places {
  // Of a gather: this rank's piece, and where those of all go, by rank; none where they are not
  // taken.
  const std::byte* own = nullptr;
  std::vector<std::byte*> all{};
  std::shared_ptr<const void> holds{};  // memory that belongs to the request
  // A broadcast saves the tensor's old content here, except at its root. This rank sends that
  // content if it becomes the root's substitute, and restores it after an error.
  std::byte* before = nullptr;
  // Edits the report of a successful call before anybody can read it. It must not block. The
  // reports that it adds to `further` follow that one in the history, because one call can stand
  // for several. A request with this function never takes the shared-memory fast path.
  std::function<void(fault::Report&, std::vector<fault::Report>& further)> relabel{};
  std::shared_ptr<Clipping> clipping{};  // of a round with RoundShape::clipped
};

// A collective that goes on without who fails: an all-reduce, in place, a broadcast or a gather.
// The memory stays valid until DoneFn has run.
struct AllreduceRequest {
  void* data = nullptr;
  RoundShape shape;  // strict false; a raw codec stands for the group's
  Algorithm algorithm = Algorithm::butterfly;
  // Whose data the tensor holds, if a host backend has summed it.
  std::optional<fault::HostShare> share = std::nullopt;
  bool awaited = false;  // the caller calls Group::drive() at once: nobody need be woken for it
  std::shared_ptr<const Places> places{};  // null: `data` is all
  bool expendable = false;                 // the job can do without a rank that never comes back
  Attempt* attempt = nullptr;              // of Group::attempt(), if that holds the turn
  // The address of the user's tensor, if `data` is a copy. Error feedback recognizes it by that.
  const void* original = nullptr;
};

// One step of a strict collective: what goes to and comes from every rank, then a local operation.
// All memory stays valid until DoneFn has run. Sizes may be zero. Entry of the own rank is unused.
struct StrictPhase {
  struct Piece {
    const std::byte* send = nullptr;
    std::uint64_t send_bytes = 0;
    std::byte* recv = nullptr;
    std::uint64_t recv_bytes = 0;
    bool scratch = false;  // nobody reads `recv` unless all is well: damaged bytes may get there
    // The old content of `recv` is saved here, and restored if the collective ends with an error.
    std::byte* before = nullptr;
  };
  // Bytes of memory that a rank goes through: what it sends is copied to be sent, what comes is
  // copied to its place. Decides whether any of it stays in the caches.
  std::uint64_t footprint() const {
    std::uint64_t bytes = 0;
    for (const Piece& piece : pieces) bytes += 2 * (piece.send_bytes + piece.recv_bytes);
    return bytes;
  }
  // What comes is reduced with `own` and into it, as by reduceStrict(), each block when all have
  // given it; the next phase sends that. All pieces that come have `bytes`, their `recv` is
  // scratch.
  struct Sum {
    std::byte* own = nullptr;
    std::uint64_t bytes = 0;
    std::byte* before = nullptr;  // as above
  };
  std::vector<Piece> pieces;                                // by rank
  std::function<void(const ContributorSet& members)> then;  // after the phase's data is complete
  std::optional<Sum> sum{};
};
// A strict collective: every live member enters with the same shape, then the phases run in order.
// A rank that is dead at entry is left out of `members`; if its data is needed (`needs_all`, or it
// is in `needed`), the collective fails at once with PeerFailed.
struct StrictRequest {
  RoundShape shape;  // strict = true, fingerprint = 0
  std::vector<StrictPhase> phases;
  // Or the phases as a function of the members at entry. Runs on the progress thread: no big work.
  // `near`: all share a host, so that a phase more costs next to nothing.
  std::function<std::vector<StrictPhase>(const ContributorSet& members, bool near)> plan;
  // It is a barrier, or makes this tensor what reduceStrict() makes of everybody's.
  std::optional<std::byte*> in_place;
  Algorithm algorithm = Algorithm::strict_direct;
  bool needs_all = false;
  ContributorSet needed;
  std::uint64_t nbytes = 0;    // for the report
  bool awaited = false;        // as above
  Attempt* attempt = nullptr;  // as above
};

// One point-to-point message, to or from one rank. Messages between two ranks with one tag match in
// the order of both sides' submissions; a send ends when its memory is free, which takes a receive.
struct MessageRequest {
  bool sends = false;
  std::optional<Rank> peer;  // nullopt: receive from anybody
  std::int32_t tag = 0;
  std::byte* data = nullptr;
  std::uint64_t bytes = 0;  // for a receive, the capacity
  bool exact = false;       // … and no less will do
  RoundShape shape;         // for the report
  bool awaited = false;     // as above
};

struct PeerInfo {
  Rank rank;
  fault::PeerState state = fault::PeerState::live;
  Incarnation incarnation;
  std::string transport;
  std::string address;
  double rtt = 0;        // seconds; 0 when unknown
  double goodput = 0;    // bytes/s received from it; 0 when unknown
  double lag = 0;        // seconds behind the median member
  double last_seen = 0;  // seconds ago
  double norm = 0;       // of its gradients, over the median member's; 0 when unknown
};

struct BlacklistInfo {
  fault::BlacklistEntry entry;
  double since_seconds_ago = 0;
  std::optional<double> expires_in_seconds;
};

// Flat names ("rounds.complete", "bytes.shm.sent", …): monotonic counters and gauges.
using StatsMap = std::map<std::string, double>;

class Group;

// Thread-safe. Every call returns in bounded time.
class Engine {
 public:
  // Starts the progress thread; throws std::runtime_error when a transport can not be opened.
  static std::shared_ptr<Engine> start(EngineConfig config);
  virtual ~Engine() = default;

  // What this process publishes so that others can reach it.
  virtual std::string localRecord() const = 0;
  // Returns at once; see Group::waitReady.
  virtual std::shared_ptr<Group> createGroup(GroupConfig config) = 0;
  // Starts to connect to the process behind a record, before there is a common group.
  virtual void meet(const std::string& record) = 0;
  // How many of these processes are connected, and how many are that or may still be.
  virtual std::pair<std::size_t, std::size_t> reachable(
      const std::vector<std::string>& records) = 0;
  // Runs `action` with the drive lock, later. Returns false if the engine has stopped.
  virtual bool execute(std::move_only_function<void()> action) = 0;
  // Ends all groups (their rounds fail with `aborted`), says goodbye, joins the thread; < 2 s. Not
  // on the progress thread, so callbacks must not hold the last reference.
  virtual void shutdown() = 0;
  virtual StatsMap stats() const = 0;
};

inline constexpr std::uint64_t kMessageNumbers = 1ULL << 63;

// What Group::waitReady says of a rank of which nothing else is known yet.
inline constexpr const char* kNotMet = "no connection yet";

class Group {
 public:
  virtual ~Group() = default;

  // Blocks until every member is up here, or gone for good, or `limit` (real time) passed. A miner
  // does not wait for other miners.
  // Returns the ranks that are neither up nor gone, and those that could never be met (wrong
  // secret, unreachable: known before the limit), each with the reason: empty means ready.
  virtual std::map<Rank, std::string> waitReady(Duration limit) = 0;
  // Issue order is program order. Sequence numbers start at 1. Never blocks, but that a sum
  // that is `awaited` waits a moment for the others, and may be over when this returns
  // (fast_path.hpp).
  virtual Seq submit(AllreduceRequest request, std::optional<Duration> timeout, DoneFn done) = 0;
  virtual Seq submit(StrictRequest request, std::optional<Duration> timeout, DoneFn done) = 0;
  // Attempts only the fast path, without building a request. Unless `sum` is then `done`, the
  // caller must submit it next.
  virtual void attempt(Attempt& sum) = 0;
  // Numbered apart from the collectives, with kMessageNumbers added.
  virtual Seq submit(MessageRequest request, std::optional<Duration> timeout, DoneFn done) = 0;
  // The calling thread does the progress thread's work until `done`, for `limit` (real time) at
  // most. It may come back earlier, when another thread does that already. What is called while it
  // does is called on this thread; it must not hold the interpreter lock.
  virtual void drive(const std::function<bool()>& done, Duration limit) = 0;
  // Ends one round or message early with this error; a round that already ended is left alone.
  virtual void cancel(Seq seq, fault::ErrorKind kind, const std::string& text) = 0;
  // Ends all rounds with `aborted` and refuses new ones (they complete with `aborted`).
  virtual void abort(const std::string& why) = 0;
  // Flushes results owed to live members (at most 1 s), leaves the group. Idempotent.
  virtual void leave() = 0;
  // Leaves for the group's next view, without waiting for it.
  virtual void retire() = 0;
  virtual bool aborted() const = 0;

  // The local rank stands between two training steps. Costs nothing while no change of members is
  // under way; else blocks until it is clear what this boundary is, a few times patience at most.
  virtual Boundary boundary() = 0;
  // Whether a peer has begun this rank's next gather, or a change of members needs a boundary.
  virtual bool isAwaited() = 0;
  // These processes ask for slots, instead of the earlier ones. A party is admitted once all of its
  // processes are connected.
  virtual void want(const std::vector<Party>& parties) = 0;
  // Evicted ranks can return. Later collectives wait `limit` for a member that is only busy.
  virtual void setBusyLimit(Duration limit) = 0;
  virtual void excuse(Duration length) = 0;  // see fault::Machine::onExcuse()
  // All members must set the same plan before any of them begins the collective `from`.
  virtual void setPlan(Seq from, const LinkPlan& plan) = 0;
  // Opens a TCP connection to `peer` for use outside the engine. Both ends call it with the same
  // key, which is not 0. The connection is authenticated with TLS and then continues in clear. The
  // future may never become ready, or hold a broken promise, so wait with a limit. Keys are local
  // to the group, and each serves one connection. The socket is non-blocking. The promise breaks at
  // once for a peer that is absent, gone or reached over an encrypted link.
  virtual std::future<Descriptor> openSocket(Rank peer, std::uint64_t key) = 0;

  // Blocking queries answered by the progress thread.
  virtual std::vector<PeerInfo> peers() = 0;
  virtual std::vector<BlacklistInfo> blacklist() = 0;
  virtual void ban(Rank rank, const std::string& reason, std::optional<Duration> term) = 0;
  virtual void unban(Rank rank) = 0;
  virtual void expel(Rank rank) = 0;                                 // see fault::Machine::expel()
  virtual std::vector<fault::Report> reports(std::size_t last) = 0;  // oldest first
  virtual std::optional<fault::Report> report(Seq seq) = 0;
  virtual StatsMap stats() = 0;
};

}  // namespace papilio::engine
