// The protocol of a group in the language of the engine: headers, effects and reports. Collectives
// in which the next rank can stand in for a missing one follow the roster; the others are
// fault::StrictRounds, which hear from here who is out.
#pragma once

#include <map>
#include <memory>
#include <string>
#include <tuple>
#include <vector>

#include "core/recycler.hpp"
#include "fault/machine.hpp"
#include "fault/strict_rounds.hpp"
#include "fault/witness.hpp"
#include "roster/machine.hpp"

namespace papilio::roster {

class GroupMachine final : public fault::Machine {
 public:
  explicit GroupMachine(const fault::MachineConfig& config);

  void begin(Time now, const std::vector<std::uint32_t>& places) override;
  void onAttached() override;

  void enterAllreduce(Time now, Seq seq, const RoundShape& shape, Duration timeout,
                      fault::HostShare host) override;
  void enterStrict(Time now, Seq seq, fault::StrictSpec spec, Duration timeout) override;
  void cancel(Time now, Seq seq, fault::ErrorKind kind, const std::string& text) override;
  void cancelAll(Time now, fault::ErrorKind kind, const std::string& text) override;
  void ban(Time now, Rank rank, std::optional<Duration> term, const std::string& why) override;
  void unban(Time now, Rank rank) override;

  fault::Admission judge(Time now, Rank from, const DataHeader& header) override;
  void onAccepted(Time now, Rank from, const DataHeader& header, bool intact) override;
  void onReduced(Time now, Seq seq, SchemaHash schema, ChunkIndex chunk,
                 const ContributorSet& actual) override;
  void onDamaged(Time now, Seq seq, SchemaHash schema, ChunkIndex chunk,
                 const ContributorSet& from) override;
  void onBlocksPosted(Time now, Rank to, Seq seq, std::uint16_t phase) override;

  void control(Time now, Rank from, const ControlBody& body) override;
  void onPeerUp(Time now, Rank rank, Incarnation incarnation) override;
  void onPeerGone(Time now, Rank rank, Reason reason, const std::string& evidence) override;
  void onPaused(Time now, Duration gap) override;
  void onHeard(Time now, Rank from) override {
    members_.at(from).heard = now;
    core_.onAnswered(now, from);
  }

  void tick(Time now) override;
  Time nextDeadline() const override;
  fault::Effects takeEffects() override;
  void reuse(fault::Effects&& performed) override;

  const fault::Members& members() const override { return members_; }
  const fault::MachineCounters& counters() const override { return counters_; }
  ViewNumber view() const override { return config_.view; }
  DataHeader resultHeader(Seq seq, SchemaHash schema, ChunkIndex chunk) const override;
  DataHeader contributionHeader(Seq seq, ChunkIndex chunk) const override;
  bool wantsSend(Rank to, Seq seq, ChunkIndex chunk) const override;
  bool holdsInput(Seq seq, ChunkIndex chunk) const override;
  const RoundShape* shapeOf(Seq seq, SchemaHash schema) const override;
  std::uint64_t keptBytes() const override { return core_.keptBytes(); }
  std::size_t roundsKept() const override { return core_.rounds() + strict_.size(); }

 private:
  struct Local {
    RoundShape shape;
    Layout layout;
    fault::HostShare host;
    Time ceiling{};
    Time entered{};
    bool compared = false;     // who came how late
    std::uint64_t digest = 0;  // of what came from the reducer that is watched (fault/witness.hpp)
    std::uint32_t watched = 0;
  };
  struct Given {
    ContributorSet share;
    float weight = 1;
    Time came{};
    ContributorSet nonfinite{};  // left out of the sum of its host
  };
  using Place = std::tuple<Seq, SchemaHash, ChunkIndex>;

  bool wellFormed(const DataHeader& header) const;
  static Word wordOf(Rank from, const DataHeader& header);
  static Answer answerOf(const DataHeader& header);
  const fault::ReportChunk* rangeOf(const Local& local, ChunkIndex chunk) const;
  SchemaHash schemaOf(Seq seq) const;
  void countStrangers(Rank from);
  void hearWitness(Rank from, const DataHeader& header);
  void compareArrivals(Seq seq, const std::pmr::map<Rank, Given>& given);

  bool quorumHolds() const;
  fault::RoundError quorumError() const;
  void goOnWithout(Rank rank, Reason reason, const std::string& why);
  void expireBans(Time now);
  void syncMutes();

  // group_effects.cpp
  void notify(fault::EventKind kind, Rank rank, Reason reason, Seq seq, std::string detail);
  void translate(const effect::SendWord& e);
  void translate(const effect::SendAnswer& e);
  void translate(const effect::Reduce& e);
  void translate(const effect::Apply& e);
  void translate(const effect::Release& e);
  void translate(const effect::Forget& e);
  void translate(const effect::SendControl& e);
  void translate(const effect::Finish& e);
  void translate(const effect::Waits& e);
  void translate(const effect::Lost& e);
  void onLeftBehind(Reason reason);
  void remember(Seq seq, const Local& local);

  // group_report.cpp
  std::vector<fault::ReportChunk> localOf(const Local& local, ChunkIndex chunk) const;
  fault::Report reportOf(Seq seq, const Local& local, bool failed);
  void blame(fault::Report& report, const ContributorSet& missing,
             const ContributorSet& dropped) const;
  void sayWhoStandsIn(const fault::Report& report);

  Recycler memory_;  // of rounds
  fault::MachineConfig config_;
  fault::Members members_;
  fault::MachineCounters counters_;
  fault::Effects effects_;
  fault::Effects spare_effects_;                  // empty, with room
  std::vector<fault::ReportChunk> spare_chunks_;  // the same, for a report
  fault::StrictRounds strict_{config_, members_, counters_, effects_};
  roster::Machine core_;
  bool attached_ = false;
  std::pmr::map<Seq, Local> locals_{&memory_};
  std::pmr::map<Place, std::pmr::map<Rank, Given>> given_{&memory_};
  std::map<Rank, std::string> evidence_;
  std::map<Rank, Rank> stand_ins_;  // for whom who was said to stand in
  fault::Witness witness_;
  ContributorSet equivocated_;  // reducers of whom that was said
  Seq newest_;                  // that the local rank has entered
  Time now_{};
  Time paused_at_{};
};

std::unique_ptr<fault::Machine> machineFor(const fault::MachineConfig& config);

}  // namespace papilio::roster
