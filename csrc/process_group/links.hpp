// The links of this process, for threads other than the one that drives the engine.
#pragma once

#include <atomic>
#include <future>

#include "control/link/service.hpp"
#include "engine/engine.hpp"

namespace papilio::pg {

// Thread-safe. Calls throw std::runtime_error once the engine has stopped.
class LinkClient {
 public:
  LinkClient(std::weak_ptr<engine::Engine> engine, std::shared_ptr<control::LinkAccess> access)
      : engine_(std::move(engine)), access_(std::move(access)) {}

  // Runs `action(service)` with the drive lock. It must own its data, since the wait is limited.
  template <class Action>
  auto call(Action action) const {
    using Result = std::invoke_result_t<Action, control::LinkService&>;
    std::packaged_task<Result()> task([action = std::move(action), access = access_]() mutable {
      return action(*access->service);
    });
    auto result = task.get_future();
    execute(std::move(task));
    return await(result);
  }

  // The same for `action(clients)`.
  template <class Action>
  void callClients(Action action) const {
    call([action = std::move(action), access = access_](control::LinkService&) mutable {
      action(*access->clients);
    });
  }

  control::ClientInbox& clientInbox() const { return access_->client_inbox; }
  control::Mailbox& mailbox() const { return access_->mailbox; }
  control::Introduction introduce(const std::string& address) const;
  std::map<std::string, control::LinkInfo> byRecord() const;
  // Sends test data to all of them at once, and returns the bytes per second that reached each.
  std::vector<double> measure(const std::vector<std::string>& records, Duration duration) const;

 private:
  void execute(std::move_only_function<void()> action) const;
  template <class Result>
  static Result await(std::future<Result>& result) {
    // The time is counted in slices, so that a process that was stopped does not exceed it.
    for (int second = 0; second < 60; ++second) {
      if (result.wait_for(1s) == std::future_status::ready) return result.get();
    }
    throw std::runtime_error("papilio: the progress thread of this process does not answer");
  }

  std::weak_ptr<engine::Engine> engine_;
  std::shared_ptr<control::LinkAccess> access_;
};

}  // namespace papilio::pg
