#include "sim/words.hpp"

#include <cstdio>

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
