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

  // For every collective, in order, which `lock` sees to. True: it is over, `lock` is released and
  // its DoneFn has run. False: ticket and request say what is left for the long way.
  bool take(Ticket& ticket, AllreduceRequest& request, std::unique_lock<std::mutex>& lock);
  bool take(const Ticket& ticket, const StrictRequest& request, std::unique_lock<std::mutex>& lock);

 private:
  struct Attempt {
    const RoundShape& shape;
    std::byte* tensor;
    bool fits;  // as far as its request says
    bool expendable;
  };
  // How many elements have their result; nothing: the call is over.
  std::optional<std::uint64_t> attempt(const Ticket& ticket, const Attempt& call,
                                       std::unique_lock<std::mutex>& lock);
  // What this rank has to say there as a witness; nothing: the call takes the long way.
  std::optional<std::uint16_t> admission(Seq seq, const Attempt& call);
  void shorten(Ticket& ticket, AllreduceRequest& request, std::uint64_t by);
  fault::ReportChunk ofAll(const RoundShape& shape, std::uint64_t numel) const;
  void complete(const Ticket& ticket, const RoundShape& shape, std::unique_lock<std::mutex>& lock);

  EngineCore& engine_;
  const std::shared_ptr<GroupShared> shared_;
  const Origin origin_;  // a child of fork() has no common memory
  const GroupId id_;
  const ViewNumber view_;
  const Rank me_;
  const std::uint32_t size_;
  const float weight_;
  const fault::Fallback fallback_;
  const bool near_;
};

}  // namespace papilio::engine
