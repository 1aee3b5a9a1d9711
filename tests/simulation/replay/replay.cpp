#include "replay/replay.hpp"

#include <algorithm>
#include <exception>
#include <utility>

namespace papilio::replay {

using namespace fault;

namespace {

const char* name(Admission admission) {
  static constexpr const char* kNames[] = {"drops it", "takes it", "keeps it", "applies it",
                                           "places it"};
  const auto index = static_cast<std::size_t>(admission);
  return index < std::size(kNames) ? kNames[index] : "does something unknown";
}

bool legal(const MachineConfig& config) {
  const Duration patience = config.options.patience;  // a machine computes with multiples of it
  if (patience < Duration::zero() || patience > std::chrono::years(1)) return false;
  if (config.size > kMaxRanks || config.me.value >= config.size) return false;
  const auto slots = ContributorSet::firstN(config.size);
  const auto members = slots - config.absent;
  const ContributorSet& miners = config.options.miners;
  if (!miners.empty() && (config.options.near || config.options.hierarchical)) return false;
  return ((config.absent | config.returned | miners) - slots).empty() &&
         members.contains(config.me) && !(members - miners).empty();
}

}  // namespace

bool Replay::Subject::known(const LinkPlan& plan) const {
  return plan.ends.size() == config.size && std::ranges::is_sorted(plan.ends) &&
         plan.ends.back() == LinkPlan::kWhole && plan.chunk_bytes >= (16U << 10) &&
         plan.chunk_bytes <= kMaxChunkBytes && within(plan.round_trip, std::chrono::years(1));
}

bool Replay::Subject::allows(Call<&Machine::enterStrict>, Time, Seq, const StrictSpec& spec,
                             Duration) {
  return known(spec.needed) &&
         std::all_of(spec.phases.begin(), spec.phases.end(),
                     [&](const auto& phase) { return phase.size() == config.size; });
}
bool Replay::Subject::allows(Call<&Machine::judge>, Time, Rank from, const DataHeader& header) {
  judged = {from, header};
  return true;
}
bool Replay::Subject::allows(Call<&Machine::onAccepted>, Time, Rank from, const DataHeader& header,
                             bool) {
  const Admission how = std::exchange(admitted, Admission::drop);  // once
  return how != Admission::drop && judged == std::pair(from, header);
}
bool Replay::Subject::allows(Call<&Machine::onReduced>, Time, Seq seq, SchemaHash schema,
                             ChunkIndex chunk, const ContributorSet&) {
  return reducing.erase({seq, schema, chunk}) != 0;
}
bool Replay::Subject::allows(Call<&Machine::onDamaged>, Time, Seq seq, SchemaHash schema,
                             ChunkIndex chunk, const ContributorSet&) {
  return reducing.erase({seq, schema, chunk}) != 0;
}
bool Replay::Subject::allows(Call<&Machine::onBlocksPosted>, Time, Rank to, Seq seq,
                             std::uint16_t phase) {
  return sending.erase({to, seq, phase}) != 0;
}

void Replay::Subject::asked(const Effects& effects) {
  for (const auto& each : effects) {
    if (const auto* reduce = std::get_if<effect::Reduce>(&each)) {
      reducing.insert({reduce->seq, reduce->schema, reduce->chunk});
    } else if (const auto* send = std::get_if<effect::SendBlocks>(&each)) {
      sending.insert({send->to, send->seq, send->phase});
    }
  }
}

void Replay::refuse(const std::string& why) {
  nonsense_ = "event " + std::to_string(events_) + " " + why;
}

void Replay::differs(std::uint64_t event, const std::string& told, const std::string& how) {
  if (differs_at_ != 0) return;
  differs_at_ = event;
  difference_ = told + ": " + how;
}

void Replay::say(Subject& subject, const Line& line) const {
  if (!listener || line.text.empty()) return;
  subject.newest = std::max(subject.newest, line.seq.value_or(Seq{}));
  listener({subject.number, subject.config, subject.now, line.seq.value_or(subject.newest), line});
}

void Replay::begin(Unpacker& in) {
  const auto number = in.take<std::uint32_t>();
  auto config = in.take<MachineConfig>();
  if (!in.exhausted() || !legal(config)) return refuse("is no configuration of a machine");
  if (rules) rules(config);
  const auto [it, fresh] = subjects_.try_emplace(number, number, config);
  if (!fresh) return refuse("begins a machine that is there already");
  say(it->second,
      {"is rank " + std::to_string(config.me.value) + " of " + std::to_string(config.size) +
           " in group " + std::to_string(config.group.value) + ", view " +
           std::to_string(config.view.value),
       std::nullopt, false});
}

// Effects are asked for after the events that they come from.
void Replay::compare(Subject& subject, const Effects& effects, std::uint64_t real, const Line&) {
  if (digest_.of(effects) != real) {
    const std::uint64_t count = real >> 32;
    std::string how = std::to_string(effects.size()) + " effects; of the real one there were " +
                      (count == effects.size() ? "as many, but others" : std::to_string(count));
    for (const auto& effect : effects) how += "\n    " + lineOf(effect).text;
    differs(subject.told, subject.told_line, how);
  }
  subject.told = 0;
  subject.asked(effects);
  for (const auto& effect : effects) say(subject, lineOf(effect));
}

void Replay::compare(Subject& subject, Admission admission, std::uint64_t real, Line line) {
  subject.admitted = admission;
  if (digest_.of(admission) != real) {
    differs(events_, line.text,
            std::string(name(admission)) + "; the real one " + name(static_cast<Admission>(real)));
  }
  if (admission == Admission::drop) line.text += " (dropped)";
  say(subject, line);
}

template <class Call>
void Replay::tell(Subject& subject, Call call, Unpacker& in) {
  typename Call::Arguments given;
  std::apply([&](auto&... each) { (in.get(each), ...); }, given);
  const bool returned = in.template take<bool>();
  const std::uint64_t real = Call::kAnswers && returned ? in.template take<std::uint64_t>() : 0;
  if (!in.exhausted()) return refuse("can not be read");
  const bool possible = std::apply(
      [&](const auto&... each) {
        return (subject.known(each) && ...) && subject.allows(call, each...);
      },
      given);
  if (!possible) {
    if (differs_at_ == 0)
      refuse("is not possible: no such rank or time, or nobody has asked for it");
    return;
  }
  std::apply([&](const auto&... each) { (subject.clock(each), ...); }, given);
  const Line line = std::apply([&](const auto&... each) { return Story{}(call, each...); }, given);
  if (subject.told == 0) {
    subject.told = events_;
    subject.told_line = line.text;
  }
  try {
    if constexpr (Call::kAnswers) {
      compare(subject, Call::on(*subject.machine, given), real, line);
    } else {
      say(subject, line);
      Call::on(*subject.machine, given);
    }
    if (!returned) differs(events_, line.text, "comes back; the real one threw");
  } catch (const std::exception& error) {
    say(subject, {std::string("THROWS ") + error.what(), std::nullopt, false});
    if (returned) differs(events_, line.text, "throws; the real one did not");
  }
}

bool Replay::step() {
  if (!nonsense_.empty() || (differs_at_ != 0 && !goes_on)) return false;
  const auto record = trace_.next();
  if (!record) return false;
  ++events_;
  const auto kind = std::to_integer<std::uint8_t>(record->front());
  DataHeader nothing;
  if (kind == kMachineRecord) {
    Unpacker in(record->subspan(1), nothing);
    begin(in);
    return nonsense_.empty();
  }
  ByteReader head(record->subspan(1));
  const auto subject = subjects_.find(head.read<std::uint32_t>());
  if (head.failed() || subject == subjects_.end()) {
    refuse("is about a machine that is not there");
    return false;
  }
  Unpacker in(record->subspan(5), subject->second.last);
  const auto place = static_cast<std::uint8_t>(kind - kFirstCallRecord);
  const bool known =
      MachineCalls::visit(place, [&](auto call) { tell(subject->second, call, in); });
  if (!known) refuse("is of a kind that this build does not know");
  return nonsense_.empty();
}

}  // namespace papilio::replay
