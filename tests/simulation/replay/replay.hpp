// Lives through the trace of a real run again (trace/trace.hpp): fresh machines are told what the
// real ones were told, and their answers are compared with those of the run.
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <set>
#include <span>
#include <string>
#include <tuple>

#include "fault/machine.hpp"
#include "replay/story.hpp"

namespace papilio::replay {

// A line of the story, and whose it is.
struct Moment {
  std::uint32_t machine;
  const fault::MachineConfig& config;
  Time now;
  Seq seq;  // of the collective that the line is about, else the newest one so far
  const Line& line;
};

class Replay {
 public:
  // The bytes outlive it. Nothing in them is trusted.
  explicit Replay(std::span<const std::byte> trace) : trace_(trace) {}

  std::function<void(const Moment&)> listener;
  // Other rules for every machine, before it begins.
  std::function<void(fault::MachineConfig&)> rules;
  // After a difference too. What then makes no sense for a machine is not told to it.
  bool goes_on = false;

  // The next event; false at the end of the trace, and at the first difference.
  bool step();
  void run() {
    while (step()) {
    }
  }

  // Records read so far: the number of the last one.
  std::uint64_t events() const { return events_; }
  std::size_t machines() const { return subjects_.size(); }
  const fault::Machine& machine(std::uint32_t number) const {
    return *subjects_.at(number).machine;
  }
  // The first event that this build answers otherwise, 0 if there is none, and how.
  std::uint64_t differsAt() const { return differs_at_; }
  const std::string& difference() const { return difference_; }
  // Why there is no more to read, and whether that is because of damage.
  const std::string& end() const { return nonsense_.empty() ? trace_.end() : nonsense_; }
  bool damaged() const { return !nonsense_.empty() || trace_.damaged(); }

 private:
  // A machine, and what it may be told because it asked for that.
  struct Subject {
    Subject(std::uint32_t given, const fault::MachineConfig& made)
        : number(given), config(made), machine(std::make_unique<fault::Machine>(made)) {}

    // No clock shows more, and a machine can add them up.
    static constexpr Duration kLongestUptime = std::chrono::years(50);
    static bool within(Duration value, Duration limit) { return -limit <= value && value <= limit; }

    template <class T>
    bool known(const T&) const {
      return true;
    }
    bool known(Rank rank) const { return rank.value < config.size; }
    bool known(Time time) const { return Time{} <= time && time <= Time{kLongestUptime}; }
    bool known(Duration duration) const { return within(duration, 2 * kLongestUptime); }
    bool known(const std::optional<Duration>& term) const { return !term || known(*term); }
    bool known(const ContributorSet& ranks) const {
      return (ranks - ContributorSet::firstN(config.size)).empty();
    }
    bool known(const ControlBody& body) const { return fitsGroup(body, config.size); }
    bool known(const LinkPlan& plan) const;
    template <class Call, class... Given>
    bool allows(Call, const Given&...) const {
      return true;
    }
    bool allows(Call<&Machine::begin>, Time, const std::vector<std::uint32_t>& places) {
      return places.empty() || places.size() == config.size;
    }
    bool allows(Call<&Machine::judge>, Time, Rank from, const DataHeader& header);
    bool allows(Call<&Machine::enterStrict>, Time, Seq, const fault::StrictSpec& spec, Duration);
    bool allows(Call<&Machine::onAccepted>, Time, Rank from, const DataHeader& header, bool);
    bool allows(Call<&Machine::onReduced>, Time, Seq, SchemaHash, ChunkIndex,
                const ContributorSet&);
    bool allows(Call<&Machine::onDamaged>, Time, Seq, SchemaHash, ChunkIndex,
                const ContributorSet&);
    bool allows(Call<&Machine::onBlocksPosted>, Time, Rank, Seq, std::uint16_t);

    template <class T>
    void clock(const T&) {}
    void clock(Time time) { now = time; }
    void asked(const fault::Effects& effects);  // and may be told how they went

    std::uint32_t number;
    fault::MachineConfig config;
    std::unique_ptr<fault::Machine> machine;
    DataHeader last;                     // see fault::Packer
    std::pair<Rank, DataHeader> judged;  // the last message, and how
    fault::Admission admitted = fault::Admission::drop;
    std::set<std::tuple<Seq, SchemaHash, ChunkIndex>> reducing;
    std::set<std::tuple<Rank, Seq, std::uint16_t>> sending;
    Time now{};
    Seq newest;
    // The first event since it was last asked for effects; 0: none yet.
    std::uint64_t told = 0;
    std::string told_line;
  };

  void begin(fault::Unpacker& in);
  template <class Call>
  void tell(Subject& subject, Call call, fault::Unpacker& in);
  void compare(Subject& subject, const fault::Effects& effects, std::uint64_t real, const Line&);
  void compare(Subject& subject, fault::Admission admission, std::uint64_t real, Line line);
  void differs(std::uint64_t event, const std::string& told, const std::string& how);
  void say(Subject& subject, const Line& line) const;
  void refuse(const std::string& why);

  fault::TraceReader trace_;
  std::map<std::uint32_t, Subject> subjects_;
  fault::AnswerDigest digest_;
  std::uint64_t events_ = 0;
  std::uint64_t differs_at_ = 0;
  std::string difference_;
  std::string nonsense_;
};

}  // namespace papilio::replay
