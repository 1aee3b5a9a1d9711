// What people and programs hear of a group: log lines (docs/operations.md) and events.
#pragma once

#include <map>

#include "engine/group/context.hpp"

namespace papilio::engine {

class News {
 public:
  explicit News(const GroupContext& group) : group_(group) {}

  void sayBeginning() const;
  void say(const fault::Event& event) const;
  void sayWhoIsLeftOut(const fault::Report& report);  // because of NaN or Inf

 private:
  void sayView() const;
  void sayWhoLeads(const fault::Event& event) const;

  const GroupContext& group_;
  std::map<Rank, Seq> left_out_;  // when last
};

}  // namespace papilio::engine
