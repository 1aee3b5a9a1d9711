// The last step of a group's start: it begins on all of its ranks, or on none.
#pragma once

#include <torch/csrc/distributed/c10d/Store.hpp>

#include <chrono>
#include <map>
#include <memory>
#include <string>
#include <vector>

#include "engine/engine.hpp"
#include "process_group/rendezvous.hpp"

namespace papilio::pg {

// Every rank looks whether it can talk to all others, to those on other hosts on both lanes, says
// so at the store, and reads what they say. Members that die meanwhile do not count: the group goes
// on without them.
class Readiness {
 public:
  using Millis = std::chrono::milliseconds;

  Readiness(c10d::Store& store, const Meeting& met, std::shared_ptr<engine::Group> group, Rank me,
            Millis limit);

  // Throws c10::DistBackendError that names every pair of ranks that can not talk, the same on all
  // ranks: within 10 s where no way leads from one to the other, and after `limit` where a rank
  // does not answer. `who`: begins the text.
  void await(const std::string& who);

 private:
  using Clock = std::chrono::steady_clock;
  using Troubles = std::map<Rank, std::string>;

  Troubles meetAll();
  Troubles exchangeData();
  Troubles blocked(const ContributorSet& open, std::map<Rank, Clock::time_point>& waiting);
  std::string told(const Troubles& troubles) const;
  std::string hearAll(const std::string& mine);
  std::string readAll(const std::vector<std::string>& keys);
  ContributorSet gone();
  bool pollElsewhere();  // another rank has said that something is wrong
  // Of the store. It may end with rank 0, as soon as that has heard all: then nobody else can say
  // anything, and this rank goes by what it knows itself.
  void put(const std::string& key, const std::string& value);
  bool has(const std::string& key);
  std::string key(const char* what, Rank rank) const;
  std::string placesOf(Rank rank) const;

  c10d::Store& store_;
  const Meeting& met_;
  std::shared_ptr<engine::Group> group_;
  Rank me_;
  Clock::time_point until_;
  bool elsewhere_ = false;
  bool store_gone_ = false;
};

}  // namespace papilio::pg
