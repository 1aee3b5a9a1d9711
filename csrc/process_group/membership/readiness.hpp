// The last step of a group's start: it begins on all of its ranks, or on none.
#pragma once

#include <torch/csrc/distributed/c10d/Store.hpp>

#include <chrono>
#include <map>
#include <memory>
#include <string>
#include <vector>

#include "engine/engine.hpp"
#include "process_group/membership/rendezvous.hpp"

namespace papilio::pg {

// Every rank checks that it can exchange control messages and data with all others, and then sends
// each of them a confirmation. A rank starts when it has the confirmations of all that live. This
// does not depend on the store, which may end with the first rank that starts or fails; the store
// only carries the causes of a failure.
class Readiness {
 public:
  using Millis = std::chrono::milliseconds;

  Readiness(c10d::Store& store, const JobSecret& secret, const Rendezvous& met,
            std::shared_ptr<engine::Group> group, Rank me, Millis limit);

  // Throws c10::DistBackendError that names every pair of ranks that can not talk, the same on all
  // ranks: within 10 s where no way leads from one to the other, and after `limit` where a rank
  // does not answer. `who`: begins the text.
  void await(const std::string& who);

 private:
  using Clock = std::chrono::steady_clock;
  using Troubles = std::map<Rank, std::string>;

  Troubles meetAll();
  Troubles exchangeData();
  void reportWait(const char* what, const ContributorSet& ranks);
  std::string told(const Troubles& troubles) const;
  std::string confirm();
  std::string shareCauses(const std::string& mine);
  ContributorSet gone();
  bool pollElsewhere();  // another rank has said that something is wrong
  // These three tolerate a store that has ended. get() is empty for a missing or forged entry.
  std::string get(const std::string& key);
  void put(const std::string& key, const std::string& value);
  bool has(const std::string& key);
  std::string key(const char* what, Rank rank) const;
  std::string placesOf(Rank rank) const;

  c10d::Store& store_;
  const JobSecret& secret_;
  const Rendezvous& met_;
  std::shared_ptr<engine::Group> group_;
  Rank me_;
  const Clock::time_point began_ = Clock::now();
  Clock::time_point until_;
  Clock::duration next_report_ = std::chrono::seconds(15);  // after began_
  bool elsewhere_ = false;
  bool store_gone_ = false;
};

}  // namespace papilio::pg
