// The one engine of a process: progress thread, lanes, peers, groups. Other threads post commands,
// or drive it while they wait for a collective; everything below "progress thread" belongs to the
// thread that holds the drive lock.
#pragma once

#include <atomic>
#include <deque>
#include <exception>
#include <functional>
#include <future>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <set>
#include <string>
#include <thread>
#include <vector>

#include "engine/active_clock.hpp"
#include "engine/block_pool.hpp"
#include "engine/command.hpp"
#include "engine/drive_lock.hpp"
#include "engine/engine.hpp"
#include "engine/group/runtime.hpp"
#include "engine/nudge.hpp"
#include "engine/origin.hpp"
#include "engine/peer_link.hpp"
#include "engine/trace_file.hpp"

namespace papilio::engine {

class EngineCore final : public Engine,
                         public std::enable_shared_from_this<EngineCore>,
                         private TransportObserver,
                         private ControlObserver,
                         private GroupHost {
 public:
  explicit EngineCore(EngineConfig config);
  ~EngineCore() override;

  void launch();  // throws std::runtime_error when a lane can not be opened

  std::string localRecord() const override { return record_; }
  std::shared_ptr<Group> createGroup(GroupConfig config) override;
  void meet(const std::string& record) override;
  std::pair<std::size_t, std::size_t> reachable(const std::vector<std::string>& records) override;
  void shutdown() override;
  StatsMap stats() const override;

  // Runs `command` on the progress thread, in order. False: the engine has stopped. Not `urgent`:
  // the caller calls drive() at once, nobody is woken.
  bool post(Command command, bool urgent = true);
  // Whoever drives next looks for processes that have ended before it does anything else.
  void askForEnds() { asks_for_ends_ = true; }
  // The calling thread does the progress thread's work until `done`, for `limit` at most. It comes
  // back earlier when another thread does that already, or the engine stops.
  void drive(const std::function<bool()>& done, Duration limit);
  // Runs `action` on the calling thread, in the progress thread's place, if that takes no waiting
  // and overtakes no command. It must not begin anything that has a deadline. False: it has not
  // run.
  template <class Action>
  bool runHere(Action&& action) {
    if (!stepIn()) return false;
    try {
      advanceClock(progress_due_);
      action();
    } catch (...) {
      failure_ = std::current_exception();
    }
    stepOut();
    return true;
  }
  // Runs `question` there and waits for the answer; `otherwise` when the engine has stopped or does
  // not answer within kAnswerLimit.
  template <class T>
  T ask(std::function<T()> question, T otherwise) {
    if (drive_lock_.mine()) return question();
    auto answer = std::make_shared<std::promise<T>>();
    auto future = answer->get_future();
    if (!post([answer, question = std::move(question)] { answer->set_value(question()); })) {
      return otherwise;
    }
    if (future.wait_for(kAnswerLimit) != std::future_status::ready) return otherwise;
    try {
      return future.get();
    } catch (const std::future_error&) {  // stopped with the question still queued
      return otherwise;
    }
  }

  // Progress thread, for GroupHandle.
  GroupRuntime* group(GroupId id);
  void leave(GroupId id, bool for_next_view = false);
  void hurryLeaving(GroupId id);  // whoever else waits for what this rank has sent
  void want(GroupId id, const Joiner& joiner);
  std::vector<PeerInfo> peersOf(const GroupRuntime& group) const;

 private:
  static constexpr auto kAnswerLimit = std::chrono::seconds(5);
  static constexpr Duration kLinger = 100ms;  // for the reason of an end to come here as well
  static constexpr Duration kLastData = 1s;   // of a process that has gone without waiting for this
  static constexpr Duration kPingEvery = 1s;
  static constexpr std::chrono::seconds kHostSilence{15};  // then no way leads there, for now
  static constexpr Duration kConnectLimit = std::chrono::minutes(10);
  static constexpr std::uint64_t kStagingBudget = 24ULL << 20;
  static constexpr std::uint32_t kWindowMessages = 64;
  static constexpr std::uint32_t kMaxEarlyJoins = 1024;  // per peer
  // Fruitless wake-ups in a row after which the transport's descriptor is not trusted for a moment.
  static constexpr int kSpinLimit = 1000;
  static constexpr int kHearEvery = 4;     // steps
  static constexpr int kEndsLimit = 1000;  // yields
  // Whoever says that a process has ended, and then has others call, takes longer.
  static constexpr Duration kEndsFresh = 100us;
  static constexpr int kRefusalLimit = 20;
  static constexpr Duration kNap = 1ms;
  static constexpr Duration kTickEvery = 1ms;  // at least, however much comes
  // Contributions are read where their sender has staged them. If the others do not come for so
  // long, they are copied: the sender's memory is not for waiting.
  static constexpr Duration kBorrowLimit = 20ms;
  // A waiting thread looks for so long whether something comes before it sleeps; a wake-up takes
  // about as long as a small message.
  static constexpr Duration kSpin = 200us;
  static constexpr Duration kLook = 50us;                         // at devices that take their time
  static constexpr std::chrono::milliseconds kDeviceLimit{1000};  // at the end

  struct Slot {
    Outgoing message;
    PeerId peer;
  };
  struct GroupEntry {
    std::unique_ptr<GroupRuntime> runtime;
    std::shared_ptr<GroupShared> shared;
    std::optional<fault::Departure> leaving{};
    bool for_next_view = false;
  };

  // engine_core.cpp: the loop
  void main(std::promise<void>& started);
  void openLanes();
  void attend();
  bool step();
  bool runCommands();
  void sleep();
  void doze(Duration planned);
  bool armProgress();
  bool criesWolf();
  void countWakeUp(Time asleep_since);
  void hear(Duration limit);
  void advanceClock(ActiveTime::RealTime due = {});
  bool noCommands() const { return !has_commands_.load(); }
  void wakeProgress();
  void tickDue();
  bool lookAtDevices();
  bool devicesIdle() const;
  Time nextLook() const;
  Time looksAgain() const;
  void pingPeers(Time now);
  void ping(PeerId to);
  Time nextDeadline() const;
  void after(Duration delay, std::function<void()> action);
  void teardown();
  // Runs `action`; an exception is logged instead of ending the process.
  template <class Action>
  void runGuarded(Action action) noexcept;

  // engine_drive.cpp: a thread in place of the progress thread
  bool driveUntil(const std::function<bool()>& done, ActiveTime::RealTime end);
  bool hearOfEnds(ActiveTime::RealTime end);
  bool yieldUntil(ActiveTime::RealTime end);
  bool dozeAsDriver(ActiveTime::RealTime end);
  void handBack();
  bool stepIn();
  void stepOut();
  bool quiet() const;

  // engine_groups.cpp: groups and their readiness
  void addGroup(GroupConfig config, std::shared_ptr<GroupShared> shared);
  PeerId peerFor(const std::string& record);
  void announce(GroupRuntime& group, PeerLink& peer);
  void onJoin(PeerLink& peer, GroupId id, const msg::Join& join);
  void onConnection(const PeerLink& peer, bool up);  // for those that want to join a group
  void removeGroup(GroupId id);
  void openTrace(Rank rank);

  // engine_leave.cpp: who leaves, and who is left
  void goOnLeaving(GroupId id);
  bool advanceLeaving(GroupId id);
  void sayLeave(PeerLink& peer, GroupId id, bool for_next_view);
  void sayLeave(GroupId id);  // to all
  void onLeave(PeerLink& peer, GroupId id, const msg::Leave& leave);
  void hearLeave(PeerLink& peer, GroupId id, const msg::Leave& leave);
  void hearLeaves(PeerLink& peer);
  void onLeftEarly(PeerLink& peer, GroupId id, const msg::Leave& leave);
  void onReleased(GroupId id, PeerId by);
  void onBye(PeerLink& peer);
  void endInGoodOrder(PeerId id);

  // engine_lanes.cpp: what the lanes report, and sending
  void onMessage(PeerId from, std::span<const std::byte> header,
                 std::span<const std::byte> payload) override;
  DeviceArena* arenaFor(PeerId from, std::span<const std::byte> header) override;
  void onDeviceMessage(PeerId from, std::span<const std::byte> header,
                       const DevicePayload& payload) override;
  GroupRuntime* addressee(PeerLink& peer, std::span<const std::byte> bytes,
                          std::size_t payload_bytes, DataHeader& header);
  void onLaneFrame(PeerId from, std::span<const std::byte> frame) override;
  void onSendQueued(SendToken token) override;
  void onSendDone(SendToken token, bool delivered) override;
  void onPeerError(PeerId peer, const std::string& why) override;
  void onPeerEnded(PeerId peer) override { control_->onEnded(peer, "seen in its shared memory"); }
  void onRoute(ProcessId process, const Route& route, PeerHello& own) override;
  void onPeerUp(PeerId peer, const PeerHello& hello) override;
  void onPeerDown(PeerId peer, DownCause cause, const std::string& detail) override;
  void onFrame(PeerId peer, std::span<const std::byte> frame) override;
  void onPing(PeerId peer, const LaneNote& theirs) override;
  void onPong(PeerId peer, Duration rtt) override;
  void onLaneBroke(PeerId id, const std::string& why);
  void takeFrame(PeerLink& peer, std::span<const std::byte> frame, Way way);
  void controlMessage(PeerLink& peer, std::span<const std::byte> bytes);
  // certain: its process has ended, or it will not be heard again.
  void onLost(PeerLink& peer, Reason reason, const std::string& detail, bool certain = true);
  void checkWay(const PeerLink& peer);
  void tellGroups(const PeerLink& peer, Reason reason, const std::string& detail);
  void pumpDirty();
  void pump(PeerLink& peer, bool idle);
  std::uint64_t windowOf(const PeerLink& peer) const;
  bool sendAhead();
  bool pumpAll(std::vector<PeerId>& list, bool PeerLink::* listed, bool idle);
  bool sendOne(PeerLink& peer, bool idle);
  void dispatch(PeerLink& peer, Outgoing message);
  void makeRoom(Slot& slot);
  void give(SendToken token);

  // GroupHost
  Time now() const override { return clock_.now(); }
  BlockPool& pool() override { return pool_; }
  BlockRef borrow(std::span<const std::byte> payload) override;
  BlockRef refer(std::span<const std::byte> payload) override;
  Transport& lane() override { return *transport_; }
  std::uint64_t bytesUnderWay(PeerId to) const override { return peers_[to.value].in_flight_bytes; }
  void countHuddle(std::uint64_t bytes) override { huddled_bytes_ += bytes; }
  void sendControl(PeerId to, const ControlMessage& message) override;
  void schedule(PeerId to) override;
  void sendFirst() override { pumpDirty(); }
  void log(LogLevel level, const std::string& line) override;
  fault::Trace* trace() override { return trace_.get(); }
  void watch(DeviceWork& device) override { devices_.insert(&device); }

  void count(const char* name, double by = 1);
  StatsMap collectStats() const;

  EngineConfig config_;
  ProcessId self_;
  Incarnation incarnation_;
  std::string record_;
  std::thread thread_;
  std::mutex join_mutex_;
  const Origin origin_;  // a forked child has this object but not its thread

  // Shared with other threads.
  mutable std::mutex command_mutex_;
  std::vector<Command> commands_;
  std::atomic<bool> has_commands_{false};  // to be read without the mutex
  bool accepting_ = false;
  std::set<GroupId> group_ids_;  // in use
  std::mutex trace_mutex_;
  bool trace_opened_ = false;
  // Threads that look at the commands before they sleep.
  std::atomic<int> awake_{1};
  std::atomic<bool> has_driver_{false};
  std::atomic<bool> asks_for_ends_{false};
  Nudge nudge_;  // wakes the driver
  DriveLock drive_lock_;

  // Progress thread.
  std::vector<Command> running_;  // commands taken over …
  std::size_t ran_ = 0;           // … and how many of them have run
  ActiveTime clock_;
  BlockPool pool_{kStagingBudget};
  BlockRef passing_;  // the payload that is being handled, in the lane's own buffer
  std::unique_ptr<Transport> transport_;
  std::unique_ptr<ControlPlane> control_;
  std::deque<PeerLink> peers_;  // by PeerId
  std::map<std::string, PeerId> peer_by_record_;
  std::shared_ptr<TraceFile> trace_;  // nullptr: no trace is wanted
  std::map<GroupId, GroupEntry> groups_;
  std::map<GroupId, std::map<PeerId, msg::Join>> pending_joins_;
  std::vector<std::pair<GroupId, Joiner>> wanted_;
  std::set<DeviceWork*> devices_;  // that any group has used
  std::deque<Slot> slots_;
  std::vector<SendToken> free_slots_;
  std::vector<PeerId> dirty_;
  std::vector<PeerId> pumped_;  // that were, in this step
  bool pumping_ = false;
  std::vector<PeerId> starved_;
  std::vector<PeerId> ahead_;
  std::multimap<Time, std::function<void()>> timers_;
  // A name is a literal, so nearly always the same pointer: found without comparing its letters.
  std::vector<std::pair<const char*, double>> counters_;
  std::uint64_t huddled_bytes_ = 0;
  Time next_ping_{};
  Time moved_{};               // when a data lane or a device last did something
  std::uint64_t emptied_ = 0;  // how often the data lanes had nothing more to read
  Time due_{};                 // nothing is to be done before, unless something happens
  Time ticked_{};              // when deadlines were last looked at
  bool stopping_ = false;
  bool stopped_ = false;        // the lanes are gone
  std::exception_ptr failure_;  // of a driver: the progress thread ends with it
  enum class Driver : std::uint8_t { none, awake, asleep };
  std::atomic<Driver> driver_{Driver::none};  // one that has lost the drive lock leaves without it
  ActiveTime::RealTime driver_due_;           // when it wakes at the latest, while it is asleep
  ActiveTime::RealTime progress_due_;         // the same of the progress thread
  Time progress_until_{};                     // the same in active time
  Time ends_heard_{};      // when a driver last looked for processes that have ended
  int refusals_ = 0;       // of arm(), in a row
  int steps_unheard_ = 0;  // since the control connections were looked at
  int idle_wakeups_ = 0;   // that came at once and brought nothing, in a row
};

}  // namespace papilio::engine
