// The engine's progress loop. Other threads post commands to it, or drive it while they wait for a
// collective. Members marked "progress thread" belong to the thread that holds the drive lock.
#pragma once

#include <atomic>
#include <exception>
#include <functional>
#include <future>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <thread>
#include <vector>

#include "engine/command.hpp"
#include "engine/diagnostics/trace_file.hpp"
#include "engine/drive_lock.hpp"
#include "engine/engine.hpp"
#include "engine/group/runtime.hpp"
#include "engine/nudge.hpp"
#include "engine/origin.hpp"
#include "engine/peers/receiver.hpp"

namespace papilio::engine {

class EngineCore final : public Engine,
                         public std::enable_shared_from_this<EngineCore>,
                         private GroupHost {
 public:
  explicit EngineCore(EngineConfig config);
  ~EngineCore() override;

  void launch();  // throws std::runtime_error when a transport can not be opened

  std::string localRecord() const override { return context_.record; }
  std::shared_ptr<Group> createGroup(GroupConfig config) override;
  void meet(const std::string& record) override;
  std::pair<std::size_t, std::size_t> reachable(const std::vector<std::string>& records) override;
  bool execute(std::move_only_function<void()> action) override { return post(std::move(action)); }
  void shutdown() override;
  StatsMap stats() const override;

  // Runs `action` on the progress thread, in order. False: the engine has stopped, and `action` has
  // not been moved from. Not `urgent`: the caller calls drive() at once, nobody is woken.
  template <class Action>
  bool post(Action&& action, bool urgent = true) {
    if (!origin_.here()) return false;
    const std::lock_guard lock(command_mutex_);
    if (!accepting_) return false;
    commands_.emplace_back(std::forward<Action>(action));
    onPosted(urgent);
    return true;
  }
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
    std::promise<T> answer;
    auto future = answer.get_future();
    auto command = [answer = std::move(answer), question = std::move(question)]() mutable {
      answer.set_value(question());
    };
    if (!post(std::move(command))) return otherwise;
    if (future.wait_for(kAnswerLimit) != std::future_status::ready) return otherwise;
    try {
      return future.get();
    } catch (const std::future_error&) {  // stopped with the question still queued
      return otherwise;
    }
  }

  // Progress thread, for GroupHandle.
  GroupRuntime* group(GroupId id) { return groups_.group(id); }
  GroupTable& groups() { return groups_; }
  PeerTable& peers() { return peers_; }

 private:
  void onPosted(bool urgent);  // with the commands' lock

  static constexpr auto kAnswerLimit = std::chrono::seconds(5);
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

  // engine_core.cpp: the loop
  void main(std::promise<void>& started);
  void openTransports();
  void openTrace(Rank rank);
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
  Time looksAgain() const;
  Time nextDeadline() const;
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

  // GroupHost
  Time now() const override { return context_.clock.now(); }
  BlockPool& pool() override { return context_.pool; }
  BlockRef borrow(std::span<const std::byte> payload) override { return receiver_.borrow(payload); }
  BlockRef refer(std::span<const std::byte> payload) override;
  Transport& transport() override { return *context_.transport; }
  std::uint64_t bytesUnderWay(PeerId to) const override { return peers_[to].in_flight_bytes; }
  void countFastPath(std::uint64_t bytes) override { fast_path_bytes_ += bytes; }
  void connect(GroupId id, Rank to) override { groups_.connect(*groups_.group(id), to); }
  void sendControl(PeerId to, const ControlMessage& message) override {
    peers_.sendControl(to, message);
  }
  void schedule(PeerId to) override { sends_.schedule(to); }
  void sendFirst() override { sends_.pumpDirty(); }
  void log(LogLevel level, const std::string& line) override;
  fault::Trace* trace() override { return trace_.get(); }

  StatsMap collectStats();

  EngineConfig config_;
  ProcessId self_;
  std::thread thread_;
  std::mutex join_mutex_;
  const Origin origin_;  // a forked child has this object but not its thread

  // Shared with other threads.
  mutable std::mutex command_mutex_;
  std::vector<Command> commands_;
  std::atomic<bool> has_commands_{false};  // to be read without the mutex
  bool accepting_ = false;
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
  EngineContext context_;
  std::shared_ptr<TraceFile> trace_;  // nullptr: no trace is wanted
  PeerTable peers_{context_};
  GroupTable groups_{context_, peers_};
  SendScheduler sends_{context_, peers_};
  Receiver receiver_{context_, peers_, groups_, sends_, std::bind_front(&EngineCore::log, this)};
  std::uint64_t fast_path_bytes_ = 0;
  Time due_{};     // nothing is to be done before, unless something happens
  Time ticked_{};  // when deadlines were last looked at
  bool stopping_ = false;
  bool stopped_ = false;        // the transports are gone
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
