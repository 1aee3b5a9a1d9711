// The caller's side of huddles (huddle.hpp): a call that may take the short way is tried there, by
// the thread that makes it, and every other one is called off.
#pragma once

#include <mutex>
#include <optional>

#include "engine/engine_core.hpp"

namespace papilio::engine {

class ShortWay {
 public:
  ShortWay(EngineCore& engine, const GroupConfig& config, std::shared_ptr<GroupShared> shared);

  bool takes(const RoundShape& shape) const;
  // Of a shape that it takes(), with the turn in hand.
  void attempt(Seq seq, Attempt& sum);
  // For every collective that is submitted, in order, which `turn` sees to. True: it is over,
  // `turn` is released and its DoneFn has run. False: ticket and request say what is left for the
  // long way.
  bool take(Ticket& ticket, AllreduceRequest& request, std::unique_lock<std::mutex>& turn);
  bool take(Ticket& ticket, StrictRequest& request, std::unique_lock<std::mutex>& turn);

 private:
  // `fits`: as far as its request says.
  Attempt& attemptIf(bool fits, const Ticket& ticket, Attempt& sum);
  bool conclude(Ticket& ticket, const Attempt& sum, std::unique_lock<std::mutex>& turn);
  // What this rank has to say there as a witness; nothing: the call takes the long way.
  std::optional<std::uint16_t> admission(Seq seq);
  std::shared_ptr<Huddle> enter(Seq seq, bool admitted);  // null: it is called off
  void shorten(Ticket& ticket, AllreduceRequest& request, std::uint64_t by);
  WholeSum whole(Seq seq, const RoundShape& shape) const {
    return {shape, seq, view_, topology_.ranks, topology_.weight, selectFastPath(shape, topology_)};
  }

  EngineCore& engine_;
  const std::shared_ptr<GroupShared> shared_;
  const Origin origin_;  // a child of fork() has no common memory
  const GroupId id_;
  const ViewNumber view_;
  const Rank me_;
  const Topology topology_;
  const fault::Fallback fallback_;
};

}  // namespace papilio::engine
