// Starts a group's collectives in order, and first attempts the shared-memory fast path for those
// whose callers did not (docs/adr/0034). Later collectives wait here during an attempt.
#pragma once

#include <list>
#include <memory>
#include <variant>

#include "engine/fast_path/outcomes.hpp"
#include "engine/group/fast_path_control.hpp"

namespace papilio::engine {

class AttemptQueue {
 public:
  using Request = std::variant<AllreduceRequest, StrictRequest>;

  AttemptQueue(GroupContext& group, Collectives& collectives, FastPathControl& fast_path_control)
      : group_(group),
        collectives_(collectives),
        fast_path_control_(fast_path_control),
        outcomes_(group.config, group.shared) {}

  void submit(Ticket ticket, Request request, bool eligible);
  // Works for a fraction of a millisecond. Returns false if there was nothing to do.
  bool advance();
  // Ends the attempt, and passes all waiting collectives to the protocol, which can cancel them.
  void flush();
  // Fails the waiting collectives without the protocol.
  void abandon(const std::string& why);

  std::size_t size() const { return waiting_.size(); }
  bool idle() const { return waiting_.empty(); }
  // The arrival of another rank wakes nobody, so advance() has to be called at this time.
  Time nextPoll() const;

 private:
  struct Entry {
    Ticket ticket;
    Request request;
    bool eligible;
    Time queued;
  };

  Entry pop();
  Attempt attemptOf(const Entry& entry) const;
  void startWaiting();
  void startRound(Entry entry);
  void concludeAttempt();

  GroupContext& group_;
  Collectives& collectives_;
  FastPathControl& fast_path_control_;
  const AttemptOutcomes outcomes_;
  std::pmr::list<Entry> waiting_{&group_.memory};
  std::shared_ptr<FastPath> fast_path_;  // to which the first entry is posted
  Time posted_;
};

}  // namespace papilio::engine
