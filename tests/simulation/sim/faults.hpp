// Random faults for a simulated job: their victims, moments and measure come from one seed.
#pragma once

#include <functional>
#include <optional>
#include <string>
#include <vector>

#include "sim/random.hpp"
#include "sim/world.hpp"

namespace papilio::sim {

class Faults {
 public:
  // `few`: one to three of any kind. `swarm`: a random part of the kinds and their measure are this
  // job's own, so that some jobs have many faults of one kind and none of the others. What always
  // comes together hides what only one of them does.
  enum class Mix { few, swarm };

  Faults(Random& random, Workload& work, Mix mix);

  void install(World& world);
  const std::string& text() const { return text_; }
  std::uint64_t planned() const { return planned_; }  // faults that have a moment

 private:
  using Action = std::function<void(World&)>;
  using Kind = void (Faults::*)(Rank, Rank, Seq);  // the victim, somebody else, when
  static const std::vector<Kind> kUsual;
  static const std::vector<Kind> kSwarmOnly;

  void swarm();
  void choose(const std::vector<Kind>& kinds);
  void say(const std::string& what) { text_ += (text_.empty() ? "" : "; ") + what; }
  void trigger(Rank rank, Seq seq, Action action);
  // How long one fault lasts: mostly `usual`, else `rare`; in a swarm what this job says.
  Duration length(double chance, Duration rare, Duration usual);

  void crash(Rank rank, Rank other, Seq seq);
  void pause(Rank rank, Rank other, Seq seq);
  void lag(Rank rank, Rank other, Seq seq);
  void slow(Rank rank, Rank other, Seq seq);
  void oneWay(Rank rank, Rank other, Seq seq);
  void duplicates(Rank rank, Rank other, Seq seq);
  void damage(Rank rank, Rank other, Seq seq);
  void wrongShape(Rank rank, Rank other, Seq seq);
  void nan(Rank rank, Rank other, Seq seq);
  void ban(Rank rank, Rank other, Seq seq);
  void leave(Rank rank, Rank other, Seq seq);
  void vanish(Rank rank, Rank other, Seq seq);
  void clog(Rank rank, Rank other, Seq seq);
  void clocks(Rank rank, Rank other, Seq seq);
  void timers(Rank rank, Rank other, Seq seq);

  Random& random_;
  Workload& work_;
  std::vector<Action> armed_;
  std::vector<Rank> guilty_;
  ContributorSet absent_;  // some of the time or from then on
  bool vanished_ = false;  // a whole host did
  ContributorSet wrong_;   // have another model at some time
  std::string text_;
  std::uint64_t planned_ = 0;
  std::optional<Duration> longest_;
};

}  // namespace papilio::sim
