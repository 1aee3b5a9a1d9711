// The resources that all parts of the engine share. The thread that holds the drive lock owns them.
#pragma once

#include <algorithm>
#include <functional>
#include <map>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "engine/active_clock.hpp"
#include "engine/engine.hpp"
#include "engine/memory/block_pool.hpp"

namespace papilio::engine {

struct EngineContext {
  static constexpr std::uint64_t kStagingBudget = 24ULL << 20;

  explicit EngineContext(Incarnation own) : incarnation(own) {}

  void after(Duration delay, std::function<void()> action) {
    timers.emplace(clock.now() + delay, std::move(action));
  }

  void count(const char* name, double by = 1) {
    const auto same = [name](const auto& counter) { return counter.first == name; };
    auto found = std::find_if(counters.begin(), counters.end(), same);
    if (found == counters.end()) found = counters.insert(found, {name, 0.0});
    found->second += by;
  }

  const Incarnation incarnation;
  std::string record;  // constant once the engine has started
  ActiveTime clock;
  BlockPool pool{kStagingBudget};
  std::unique_ptr<Transport> transport;
  std::unique_ptr<ControlPlane> control;
  LinkTransport* links = nullptr;  // of the control plane, once a peer has a link
  std::multimap<Time, std::function<void()>> timers;
  // A name is a literal, so nearly always the same pointer: found without comparing its letters.
  std::vector<std::pair<const char*, double>> counters;
  Time moved{};               // when a transport last did something
  std::uint64_t emptied = 0;  // how often the transports had nothing more to read
};

}  // namespace papilio::engine
