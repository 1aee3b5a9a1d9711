// What all groups of this process share: the engine and the callback threads. Lives as long as a
// backend holds it, so that nothing stays behind after the last group is gone.
#pragma once

#include <atomic>
#include <cstdint>
#include <functional>
#include <memory>
#include <mutex>
#include <set>
#include <string>
#include <vector>

#include "engine/engine.hpp"
#include "process_group/device/watchdog.hpp"
#include "process_group/links.hpp"
#include "process_group/membership/job_secret.hpp"
#include "process_group/work/callback_threads.hpp"

namespace papilio::pg {

struct ProcessSettings {
  std::string interface;  // name or address; empty: all, the way to the store first
  std::string listen;     // see papilio.Options
  std::string announce;
  std::string store;  // host that the ranks meet at; empty: there is none
  JobSecret secret;
  std::string log_level = "warn";  // debug, info, warn, error, off
  std::string transport = "auto";  // auto, ucx, shm, tls
  std::string encryption = "auto";
  std::optional<tls::Identity> identity{};  // of an invitation
  bool exposed = false;                     // the invitation has a public address
};

class Process {
 public:
  explicit Process(const ProcessSettings& settings);  // throws std::runtime_error
  ~Process();
  Process(const Process&) = delete;
  Process& operator=(const Process&) = delete;

  // The process's instance; started with what `settings` returns if there is none. Throws
  // std::invalid_argument when it runs with another `transport` than the one asked for.
  static std::shared_ptr<Process> acquire(const std::string& transport,
                                          const std::function<ProcessSettings()>& settings);
  static std::shared_ptr<Process> current();  // nullptr when no group exists

  const std::string& transport() const { return transport_; }
  const JobSecret& secret() const { return secret_; }
  engine::Engine& engine() { return *engine_; }
  const std::string& encryption() const { return encryption_; }
  LinkClient links() const { return {engine_, link_access_}; }
  // The last measurement of this process's connection, in bytes per second; 0 if there was none.
  double linkRate() const { return link_rate_; }
  void setLinkRate(double rate) { link_rate_ = rate; }
  const engine::LogFn& log() const { return log_; }
  const std::shared_ptr<Watchdog>& watchdog() const { return watchdog_; }
  CallbackThreads& callbacks() { return *callbacks_; }
  // Groups that began on all of their ranks: those of their members can talk to each other, and
  // know that of each other. By the members' records.
  void onBegan(const std::vector<std::string>& records);
  bool haveTalked(const std::vector<std::string>& records);
  std::shared_ptr<CallbackThreads> sharedCallbacks() { return callbacks_; }
  // Number of groups that this process has created so far: makes the identity of a re-created
  // group new.
  static std::uint64_t nextGroupNumber() {
    static std::atomic<std::uint64_t> groups{0};
    return ++groups;
  }

 private:
  std::string transport_;
  std::string encryption_;
  std::shared_ptr<control::LinkAccess> link_access_ = std::make_shared<control::LinkAccess>();
  std::atomic<double> link_rate_{0};
  JobSecret secret_;
  std::shared_ptr<CallbackThreads> callbacks_;
  engine::LogFn log_;
  const std::shared_ptr<Watchdog> watchdog_ = std::make_shared<Watchdog>();
  std::shared_ptr<engine::Engine> engine_;
  std::mutex begun_mutex_;
  std::vector<std::set<std::string>> begun_;
};

// "papilio 0.2.0 torch 2.14.1 ucx 1.22.0"
std::string versions();

}  // namespace papilio::pg
