// A machine, and a trace of it if one is wanted. Whoever owns it can look at the machine, but
// change it only through tell(), which takes nothing that traces do not know: no event can be
// forgotten.
#pragma once

#include <concepts>
#include <memory>
#include <tuple>
#include <type_traits>
#include <utility>

#include "core/crc32c.hpp"
#include "fault/machine.hpp"
#include "trace/packing.hpp"
#include "trace/trace.hpp"

namespace papilio::fault {

// One member function of Machine, as a type.
template <auto Function>
struct MachineCall;
template <class Result, class... Parameters, Result (Machine::*Function)(Parameters...)>
struct MachineCall<Function> {
  using Answer = Result;
  using Arguments = std::tuple<std::decay_t<Parameters>...>;
  static constexpr bool kAnswers = !std::is_void_v<Result>;
  static Answer on(Machine& machine, Arguments& given) {
    return std::apply([&](auto&... each) { return (machine.*Function)(std::move(each)...); },
                      given);
  }
};

template <auto... Functions>
struct MachineCallList {
  // Place of a function in the list; its length for one that is not in it.
  template <auto Function>
  static constexpr std::uint8_t placeOf() {
    std::uint8_t place = 0;
    static_cast<void>(
        ((std::same_as<MachineCall<Function>, MachineCall<Functions>> || (++place, false)) || ...));
    return place;
  }
  static constexpr std::uint8_t kLength = sizeof...(Functions);
  // Calls visitor(MachineCall<...>) for the function at that place; false: there is none.
  template <class Visitor>
  static bool visit(std::uint8_t place, Visitor&& visitor) {
    return ((place-- == 0 && (visitor(MachineCall<Functions>{}), true)) || ...);
  }
};

// Everything that changes a machine. Traces have the places as numbers: new ones go to the end.
using MachineCalls =
    MachineCallList<&Machine::takeEffects, &Machine::begin, &Machine::onAttached,
                    &Machine::enterAllreduce, &Machine::enterStrict, &Machine::cancel,
                    &Machine::cancelAll, &Machine::ban, &Machine::unban, &Machine::judge,
                    &Machine::onAccepted, &Machine::onReduced, &Machine::onDamaged,
                    &Machine::onBlocksPosted, &Machine::control, &Machine::onPeerUp,
                    &Machine::onPeerGone, &Machine::onPaused, &Machine::onHeard, &Machine::tick,
                    &Machine::onViewChange, &Machine::onExpendable, &Machine::onFastPathDone,
                    &Machine::onBusyLimit, &Machine::onPlan, &Machine::expel, &Machine::onExcuse>;

// What a machine answered, as a number: two builds that answer alike have the same ones. For
// effects the upper half is how many there are; texts do not count.
class AnswerDigest {
 public:
  std::uint64_t of(Admission admission) { return static_cast<std::uint64_t>(admission); }
  std::uint64_t of(const Effects& effects) {
    packer_.clear();
    packer_.put(effects);
    return std::uint64_t{effects.size()} << 32 | crc32c(packer_.view());
  }

 private:
  Packer packer_{false};
};

// Makes the records of one machine.
class MachineRecorder {
 public:
  MachineRecorder(Trace& trace, const MachineConfig& config)
      : trace_(trace), number_(trace.addMachine()) {
    record_.put(kMachineRecord);
    record_.put(number_);
    record_.put(config);
    add();
  }
  // The trace has ended.
  bool over() const { return over_; }

  template <class... T>
  void call(std::uint8_t place, const std::tuple<T...>& arguments) {
    record_.put(static_cast<std::uint8_t>(kFirstCallRecord + place));
    record_.put(number_);
    std::apply([&](const auto&... argument) { (record_.put(argument), ...); }, arguments);
  }
  void recordReturn() {
    record_.put(true);
    add();
  }
  template <class Answer>
  void recordReturn(const Answer& answer) {
    record_.put(true);
    record_.put(digest_.of(answer));
    add();
  }
  void recordThrow() {
    record_.put(false);
    add();
  }

 private:
  void add() {
    over_ = !trace_.add(record_.view());
    record_.clear();
  }

  Trace& trace_;
  std::uint32_t number_;
  Packer record_;
  AnswerDigest digest_;
  bool over_ = false;
};

class TracedMachine {
 public:
  // `trace`: nullptr for none; it outlives the machine.
  TracedMachine(const MachineConfig& config, Trace* trace)
      : recorder_(trace == nullptr ? nullptr : std::make_unique<MachineRecorder>(*trace, config)),
        machine_(std::make_unique<Machine>(config)) {}

  const Machine& operator*() const { return *machine_; }
  const Machine* operator->() const { return machine_.get(); }

  // Not an event: memory only.
  void reuse(Effects&& performed) { machine_->reuse(std::move(performed)); }

  // machine.tell<&Machine::tick>(time)
  template <auto Function, class... Given>
  typename MachineCall<Function>::Answer tell(Given&&... given) {
    using Call = MachineCall<Function>;
    constexpr auto place = MachineCalls::placeOf<Function>();
    static_assert(place < MachineCalls::kLength, "append this function to MachineCalls");
    if (recorder_ == nullptr) [[likely]] {
      return ((*machine_).*Function)(std::forward<Given>(given)...);
    }
    return traced<Call>(place, typename Call::Arguments(std::forward<Given>(given)...));
  }

 private:
  template <class Call>
  typename Call::Answer traced(std::uint8_t place, typename Call::Arguments given) {
    if (recorder_->over()) {
      recorder_.reset();
      return Call::on(*machine_, given);
    }
    recorder_->call(place, given);
    try {
      if constexpr (Call::kAnswers) {
        auto answer = Call::on(*machine_, given);
        recorder_->recordReturn(answer);
        return answer;
      } else {
        Call::on(*machine_, given);
        recorder_->recordReturn();
      }
    } catch (...) {
      recorder_->recordThrow();
      throw;
    }
  }

  std::unique_ptr<MachineRecorder> recorder_;  // nullptr: no trace
  std::unique_ptr<Machine> machine_;
};

}  // namespace papilio::fault
