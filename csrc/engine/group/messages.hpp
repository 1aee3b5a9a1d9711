// Messages between two ranks: their machine (fault/p2p.hpp), and their bytes.
#pragma once

#include <deque>
#include <map>
#include <string>
#include <vector>

#include "engine/group/call.hpp"
#include "engine/group/copier.hpp"
#include "fault/p2p.hpp"

namespace papilio::engine {

class Messages {
 public:
  Messages(GroupContext& group, Copier& copier);

  void submit(Ticket ticket, const MessageRequest& request);
  void cancel(Seq id, fault::ErrorKind kind, const std::string& text);
  void abortAll(const std::string& why);
  void abandon(const std::string& why);  // without the machine, which has failed

  template <class Message>
  void onControl(Rank from, const Message& message) {
    machine_.control(from, message);
    drain();
  }
  void onGone(Rank rank, Reason reason);
  void receive(Rank from, const DataHeader& header, std::span<const std::byte> payload);
  Produced produce(Rank to, Outgoing& out);
  void tick();

  Time nextDeadline() const { return machine_.nextDeadline(); }
  bool idle() const { return open_.empty(); }
  bool flushed(Rank rank) const { return accepted_[rank.value].empty(); }
  void addStats(StatsMap& stats) const;

 private:
  struct Open {
    Ticket ticket;
    MessageRequest request;
  };
  struct Accepted {  // the other side is ready for it
    Seq id;
    std::uint32_t next = 0;  // block
  };
  void drain();
  void perform(const fault::p2p::SendControl& e) { group_.sendControl(e.to, e.body); }
  void perform(const fault::p2p::SendBlocks& e);
  void perform(const fault::p2p::Finish& e);

  GroupContext& group_;
  Copier& copier_;
  fault::P2p machine_;
  std::map<Seq, Open> open_;                    // of the local rank
  std::vector<std::deque<Accepted>> accepted_;  // by rank
};

}  // namespace papilio::engine
