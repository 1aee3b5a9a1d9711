// The collectives of a group: tells the protocol machine what happens, and performs its effects.
#pragma once

#include <string>
#include <utility>

#include "engine/group/messages.hpp"
#include "engine/group/news.hpp"
#include "engine/group/sender.hpp"
#include "engine/group/views.hpp"

namespace papilio::engine {

class Collectives {
 public:
  Collectives(GroupContext& group, Copier& copier, Views& views, Messages& messages);

  void begin(Ticket ticket, const AllreduceRequest& request);
  void begin(Ticket ticket, StrictRequest request);
  void setExpendable(bool yes);  // AllreduceRequest
  void receive(Rank from, const DataHeader& header, std::span<const std::byte> payload);
  void onFallback(Seq seq,
                  std::uint64_t bytes);  // that the machine knows nothing of: remainder.hpp
  // Any other event, now: tell<&fault::Machine::unban>(rank).
  template <auto Event, class... Given>
  void tell(Given&&... given) {
    group_.machine.tell<Event>(group_.host.now(), std::forward<Given>(given)...);
    drain();
  }
  // Performs what the machine has decided.
  void drain();
  // Without the machine, which has failed.
  void abandon(const std::string& why) { calls_.failAll(fault::ErrorKind::aborted, why); }

  Sender& sender() { return sender_; }
  const Sender& sender() const { return sender_; }
  const Norms& norms() const { return payloads_.norms(); }
  void compareNorms(Seq seq, DType dtype, std::uint64_t numel,
                    std::span<const Norms::Sample> samples) {
    payloads_.compareNorms(seq, dtype, numel, samples);
  }
  bool idle() const { return calls_.size() == 0; }
  void addStats(StatsMap& stats) const;

 private:
  Call& add(Ticket ticket, const RoundShape& shape);
  void settle(Seq seq, ChunkIndex chunk);

  void perform(const fault::effect::SendContribution& e) { sender_.queue(e); }
  void perform(const fault::effect::SendResult& e) { sender_.queue(e); }
  void perform(const fault::effect::SendBlocks& e) { sender_.queue(e); }
  void perform(const fault::effect::SendControl& e) { group_.sendControl(e.to, e.body); }
  void perform(const fault::effect::Reduce& e);
  void perform(const fault::effect::ApplyOwn& e);
  void perform(const fault::effect::FillLocal& e);
  void perform(const fault::effect::RunPhase& e);
  void perform(fault::effect::Finish& e);
  void perform(const fault::effect::DropResult& e);
  void perform(const fault::effect::Forget& e) { payloads_.buffers().forget(e.seq, e.schema); }
  void perform(const fault::effect::Notify& e);
  void perform(const fault::effect::LiveMembersChanged& e);
  void perform(const fault::effect::Warn& e) { group_.log(LogLevel::warn, e.seq, e.text); }

  GroupContext& group_;
  Views& views_;  // both are told of evictions
  Messages& messages_;
  Calls calls_{&group_.memory};
  Payloads payloads_;
  Sender sender_;
  News news_{group_};
  std::uint64_t fallback_bytes_ = 0;  // of onFallback()
  bool expendable_ = false;           // as the machine was told last
  bool draining_ = false;
};

}  // namespace papilio::engine
