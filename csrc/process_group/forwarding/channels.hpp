// The channels of a Forwarder, and the two threads that watch them. A CUDA call can block behind a
// kernel that waits for a dead peer, so one thread asks the device and the other one keeps the
// time.
#pragma once

#include <condition_variable>

#include "process_group/forwarding/forwarder.hpp"

namespace papilio::pg {

class Forwarder::Channels : public std::enable_shared_from_this<Channels> {
 public:
  Channels(std::string name, std::weak_ptr<engine::Group> group)
      : name_(std::move(name)), group_(std::move(group)) {}

  // The key is the peer of a pair, and empty for the whole group. find() may return null.
  using Key = std::optional<Rank>;
  std::shared_ptr<Channel> find(Key key) const;
  std::shared_ptr<Channel> add(Key key, std::shared_ptr<Channel> channel);
  std::vector<std::shared_ptr<Channel>> all() const;
  ContributorSet failed() const;
  // The number of objects in the process that have a channel.
  static int inUse();

  // The channels that are idle within `limit` are then shut down in the background.
  void close(Duration limit);
  void awaitEnd(Duration limit);
  void onAborted();

 private:
  bool pause(Duration length, const bool& until);
  void keepTime();
  void poll();
  void requirePeers(std::map<const Channel*, Duration>& stranded);

  const std::string name_;
  const std::weak_ptr<engine::Group> group_;
  mutable std::mutex mutex_;
  std::condition_variable changed_;
  std::map<Key, std::shared_ptr<Channel>> channels_;
  ContributorSet failed_;
  std::chrono::steady_clock::time_point closes_by_;
  bool is_closing_ = false;
  bool is_closed_ = false;  // nothing is watched any more
  bool has_ended_ = false;
};

}  // namespace papilio::pg
