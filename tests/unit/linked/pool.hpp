// Real engines with real links on loopback. Each member claims a network of its own and is
// introduced only to the validators, so two miners can reach each other only through those.
#pragma once

#include <functional>
#include <future>
#include <memory>
#include <type_traits>
#include <vector>

#include "control/control_plane.hpp"
#include "engine/engine.hpp"

namespace papilio::testing {

inline constexpr std::chrono::seconds kLongestWait{60};

using Outcome = std::future<engine::Completion>;

struct Member {
  Member(std::uint16_t slot, bool miner);
  Member(const Member&) = delete;
  Member& operator=(const Member&) = delete;
  ~Member();

  // Runs `action(service)` with the drive lock, and returns its result.
  template <class Action>
  auto withLinks(Action action) const {
    std::packaged_task<std::invoke_result_t<Action, control::LinkService&>()> task(
        [&] { return action(*access->service); });
    auto result = task.get_future();
    engine->execute([&] { task(); });
    return result.get();
  }
  std::vector<control::LinkInfo> links() const;
  control::Introduction dial(const Member& other) const;

  template <class Request>
  Outcome submit(Request request) const {
    const auto done = std::make_shared<std::promise<engine::Completion>>();
    group->submit(std::move(request), kLongestWait,
                  [done](const engine::Completion& end) { done->set_value(end); });
    return done->get_future();
  }

  std::shared_ptr<control::LinkAccess> access = std::make_shared<control::LinkAccess>();
  std::shared_ptr<engine::Engine> engine;
  std::shared_ptr<engine::Group> group;
};

// The validators have the lowest ranks.
class Pool {
 public:
  Pool(std::uint16_t validators, std::uint16_t miners);

  Member& operator[](std::size_t rank) { return *members_[rank]; }
  std::uint32_t size() const { return static_cast<std::uint32_t>(members_.size()); }
  void enter(std::uint32_t rank);  // creates the group on that member
  void enterAll();                 // and waits until it is ready
  std::vector<std::size_t> linkCounts() const;

 private:
  std::vector<std::unique_ptr<Member>> members_;
  ContributorSet miners_;
};

bool eventually(const std::function<bool()>& condition);

}  // namespace papilio::testing
