// What a machine was told, and what it did, in the words of the simulator's traces: one overload
// for every function of fault::MachineCalls.
#pragma once

#include <optional>
#include <string>

#include "trace/traced_machine.hpp"

namespace papilio::replay {

struct Line {
  std::string text;        // empty: not worth a line
  std::optional<Seq> seq;  // of the collective that it is about
  bool detail = false;     // data, signs of life and the like: long, and seldom asked for
};

using fault::Machine;
template <auto Function>
using Call = fault::MachineCall<Function>;

struct Story {
  Line operator()(Call<&Machine::takeEffects>) const;
  Line operator()(Call<&Machine::begin>, Time, const std::vector<std::uint32_t>& places) const;
  Line operator()(Call<&Machine::onAttached>) const;
  Line operator()(Call<&Machine::onBusyLimit>, Time, Duration limit) const;
  Line operator()(Call<&Machine::onExcuse> call, Time now, Duration length) const;
  Line operator()(Call<&Machine::onPlan>, Time, Seq from, const LinkPlan& plan) const;
  Line operator()(Call<&Machine::onExpendable>, bool yes) const;
  Line operator()(Call<&Machine::onViewChange>, Time, const ContributorSet& awaited) const;
  Line operator()(Call<&Machine::enterAllreduce>, Time, Seq seq, const RoundShape& shape, Duration,
                  const fault::HostShare& host) const;
  Line operator()(Call<&Machine::enterStrict>, Time, Seq seq, const fault::StrictSpec& spec,
                  Duration) const;
  Line operator()(Call<&Machine::onFastPathDone>, Time, Seq seq, const RoundShape& shape,
                  const std::vector<fault::Posted>&) const;
  Line operator()(Call<&Machine::cancel>, Time, Seq seq, fault::ErrorKind kind,
                  const std::string& text) const;
  Line operator()(Call<&Machine::cancelAll>, Time, fault::ErrorKind kind,
                  const std::string& text) const;
  Line operator()(Call<&Machine::ban>, Time, Rank rank, std::optional<Duration> term,
                  const std::string& why) const;
  Line operator()(Call<&Machine::unban>, Time, Rank rank) const;
  Line operator()(Call<&Machine::expel>, Time, Rank rank) const;
  Line operator()(Call<&Machine::judge>, Time, Rank from, const DataHeader& header) const;
  Line operator()(Call<&Machine::onAccepted>, Time, Rank from, const DataHeader& header,
                  bool intact) const;
  Line operator()(Call<&Machine::onReduced>, Time, Seq seq, SchemaHash, ChunkIndex chunk,
                  const ContributorSet& actual) const;
  Line operator()(Call<&Machine::onDamaged>, Time, Seq seq, SchemaHash, ChunkIndex chunk,
                  const ContributorSet& from) const;
  Line operator()(Call<&Machine::onBlocksPosted>, Time, Rank to, Seq seq,
                  std::uint16_t phase) const;
  Line operator()(Call<&Machine::control>, Time, Rank from, const ControlBody& body) const;
  Line operator()(Call<&Machine::onPeerUp>, Time, Rank rank, Incarnation) const;
  Line operator()(Call<&Machine::onPeerGone>, Time, Rank rank, Reason reason,
                  const std::string& evidence) const;
  Line operator()(Call<&Machine::onPaused>, Time, Duration gap) const;
  Line operator()(Call<&Machine::onHeard>, Time, Rank from) const;
  Line operator()(Call<&Machine::tick>, Time) const;
};

Line lineOf(const fault::Effect& effect);

}  // namespace papilio::replay
