#include "sim/words.hpp"

#include <cstdio>

#include "roster/wire.hpp"

namespace papilio::sim {

std::string words(const DataHeader& header) {
  static constexpr const char* kNames[] = {"?", "CONTRIB", "RESULT", "BLOCK", "PIECE"};
  std::string out = kNames[static_cast<std::uint8_t>(header.type)];
  out +=
      " seq " + std::to_string(header.seq.value) + " chunk " + std::to_string(header.chunk.value);
  if ((header.flags & kPassedOn) != 0) out += " that it has already";
  if ((header.flags & kListens) != 0) out += " listens";
  if ((header.flags & kOfHost) != 0) {
    out += " for";
    header.contributors.forEach([&](Rank rank) { out += " " + std::to_string(rank.value); });
  }
  return out;
}

namespace {

std::string listed(const ContributorSet& ranks) {
  std::string out;
  ranks.forEach([&](Rank rank) { out += (out.empty() ? "" : ",") + std::to_string(rank.value); });
  return "{" + out + "}";
}

std::string given(const char* name, const ContributorSet& ranks) {
  return ranks.empty() ? "" : std::string(" ") + name + " " + listed(ranks);
}

std::string at(Seq seq) { return " seq " + std::to_string(seq.value); }

struct Describe {
  std::string operator()(const roster::Again& m) const {
    return "AGAIN" + at(m.seq) + " chunk " + std::to_string(m.part.value);
  }
  std::string operator()(const roster::Quit& m) const { return "QUIT" + at(m.seq); }
  std::string operator()(const roster::Appeal& m) const { return "APPEAL" + given("deaf", m.deaf); }
  std::string operator()(const roster::Ask& m) const { return "ASK about" + at(m.about); }
  std::string operator()(const roster::Status& m) const {
    return "STATUS has entered" + at(m.entered) +
           (m.stuck == Seq{} ? "" : ", waits in" + at(m.stuck) + " for " + milliseconds(m.waited)) +
           given("words of", m.words) + given("results of", m.results) + given("slow", m.slow) +
           given("quiet", m.quiet) + given("lost", m.lost) + given("ended", m.ended);
  }
  std::string operator()(const roster::Out& m) const {
    return "OUT " + listed(m.ranks) + " (" + fault::name(m.why) + ")";
  }
};

}  // namespace

std::string words(const roster::Control& message) { return std::visit(Describe{}, message); }

std::string words(const ControlBody& message) {
  const auto* of_roster = std::get_if<msg::OfRoster>(&message);
  if (of_roster == nullptr) return describe(message);
  const auto parsed = roster::parse(of_roster->bytes);
  return parsed ? words(*parsed) : "NONSENSE";
}

std::string words(const fault::Event& event) {
  return std::string("EVENT ") + name(event.kind) + " rank " + std::to_string(event.rank.value) +
         " (" + name(event.reason) + ") seq " + std::to_string(event.seq.value) + ": " +
         event.detail;
}

std::string words(Seq seq, const fault::Report& report, const fault::RoundError& error) {
  std::string out = "RETURNS seq " + std::to_string(seq.value) + " ";
  if (error) {
    out += std::string(name(error.kind)) + ": " + error.text;
  } else {
    out += name(report.outcome);
    for (const auto& chunk : report.chunks) {
      out += " [" + std::to_string(chunk.start) + "," + std::to_string(chunk.stop) +
             ")=" + name(chunk.source) + "{";
      const char* comma = "";
      chunk.contributors.forEach([&](Rank who) {
        out += comma + std::to_string(who.value);
        comma = ",";
      });
      out += "}";
    }
  }
  for (const auto& [who, reason] : report.blamed) {
    out += " blames " + std::to_string(who.value) + ":" + name(reason);
  }
  if (!report.late.empty()) out += " late";
  if (report.self_suspect) out += " self_suspect";
  return out;
}

std::string stamped(Duration when, Rank rank, const std::string& what) {
  char start[32];
  std::snprintf(start, sizeof start, "%10.3f ms  %u  ", toSeconds(when) * 1e3, rank.value);
  return start + what;
}

}  // namespace papilio::sim
