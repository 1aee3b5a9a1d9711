// Hands the calls that cannot survive the loss of a rank to NCCL, in stream order and with no copy
// and no vote (docs/adr/0060). It serves one view of a group. Thread-safe.
//
// The host runs ahead of such calls, and an abort would release their undefined outputs to it. If a
// call still waits for a lost rank, the process therefore exits, and NCCL is never aborted.
#pragma once

#include <map>
#include <span>
#include <thread>

#include "engine/engine.hpp"
#include "process_group/forwarding/channel.hpp"

namespace papilio::pg {

class Forwarder {
 public:
  struct Config {
    std::string group;    // its name
    std::string backend;  // Options.host_backend
    std::string key;      // identifies this group and view
    Rank me;
    std::vector<std::uint32_t> hosts;  // by rank
    float weight;
    Duration patience;
    MakeNccl make;
    std::function<bool()> reaches_store;
  };
  // The ranks exchange these once, before their first forwarded collective.
  struct Offer {
    std::uint32_t gpu = 0;  // see fault::HostBallot
    float weight = 0;
  };
  struct Message {
    at::Tensor tensor;
    Rank peer;
    bool sends;
  };
  using Millis = std::chrono::milliseconds;

  Forwarder(Config config, std::weak_ptr<engine::Group> group);
  ~Forwarder();  // does not block

  // Whether NCCL can serve the group. It is empty until decide().
  std::optional<bool> isUsable() const;
  Offer offer(c10::Device device) const;
  void decide(std::span<const Offer> offers);
  // The ranks that are known to have failed. A call that needs one must not be forwarded.
  ContributorSet failed() const;

  WorkPtr collective(c10::Device device, Millis timeout, bool is_async,
                     const Channel::Launch& launch);
  // Each pair of ranks has its own communicator, so no other rank has to take part in a start.
  WorkPtr message(Message message, Millis timeout);
  // The messages of a thread's block are launched together at its end, which returns all its Works.
  void startBlock();
  void addToBlock(WorkPtr work);
  std::vector<WorkPtr> endBlock();
  // A collective on another path follows the forwarded ones.
  void precedeCurrentStream();
  bool hasStarted() const;
  static bool isUsedByOthers(const Forwarder* own);

  void setTimeout(Millis timeout);
  void abort();
  // Waits at most `limit` for the calls, and shuts NCCL down if they have ended.
  void shutdown(Duration limit);

 private:
  class Channels;
  struct Block {
    std::vector<Message> messages;
    std::vector<WorkPtr> works;
    Millis timeout{};
  };

  std::shared_ptr<Channel> channelTo(std::optional<Rank> peer, c10::Device device, Millis timeout);
  WorkPtr launch(std::span<const Message> messages, Millis timeout);
  Block* ownBlock();

  const Config config_;
  const std::shared_ptr<Channels> channels_;
  enum class Verdict : std::uint8_t { open, usable, refused };
  std::atomic<Verdict> verdict_{Verdict::open};
  std::mutex blocks_mutex_;
  std::map<std::thread::id, Block> blocks_;
};

}  // namespace papilio::pg
