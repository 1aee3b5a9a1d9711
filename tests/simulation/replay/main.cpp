// papilio_replay FILE: the story of a rank, from the trace that PAPILIO_TRACE left, lived through
// again by this build. Exit status 0: this build does the same; 1: it does not; 2: damage, or
// nothing to read.
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <fstream>
#include <iterator>
#include <limits>
#include <vector>

#include "replay/replay.hpp"
#include "sim/words.hpp"

namespace {

using namespace papilio;

constexpr const char* kUsage =
    "papilio_replay FILE [--from SEQ] [--to SEQ] [--machine N] [--all] [--quiet] [--go-on]\n"
    "  --from, --to   the part of the story about these collectives\n"
    "  --machine      one machine alone: there is one for each group and view, from 0 on\n"
    "  --all          data messages, PROGRESS and deadlines too\n"
    "  --quiet        only whether this build does the same\n"
    "  --go-on        after a difference too\n";

constexpr auto kAll = std::numeric_limits<std::uint64_t>::max();

struct Wish {
  std::string file;
  std::uint64_t from = 0;
  std::uint64_t to = kAll;
  std::uint64_t machine = kAll;
  bool all = false;
  bool quiet = false;
  bool goes_on = false;
};

// False: that is no way to call this program.
bool understand(int count, char** words, Wish& out) {
  for (int i = 1; i < count; ++i) {
    const std::string word = words[i];
    const auto number = [&](std::uint64_t& value) {
      char* end = nullptr;
      if (++i < count) value = std::strtoull(words[i], &end, 10);
      return end != nullptr && *end == '\0' && end != words[i];
    };
    bool good = true;
    if (word == "--from") {
      good = number(out.from);
    } else if (word == "--to") {
      good = number(out.to);
    } else if (word == "--machine") {
      good = number(out.machine);
    } else if (word == "--all") {
      out.all = true;
    } else if (word == "--quiet") {
      out.quiet = true;
    } else if (word == "--go-on") {
      out.goes_on = true;
    } else {
      good = word[0] != '-' && out.file.empty();
      out.file = word;
    }
    if (!good) return false;
  }
  return !out.file.empty();
}

void tell(const Wish& wish, const replay::Moment& moment) {
  const bool wanted = (wish.all || !moment.line.detail) && moment.seq.value >= wish.from &&
                      moment.seq.value <= wish.to &&
                      (wish.machine == kAll || wish.machine == moment.machine);
  if (!wanted) return;
  const std::string whose = moment.machine == 0 ? "" : "[" + std::to_string(moment.machine) + "] ";
  std::puts(sim::stamped(moment.now.time_since_epoch(), moment.config.me, whose + moment.line.text)
                .c_str());
}

// The last lines, and the exit status.
int judge(const replay::Replay& replay) {
  const auto number = [](std::uint64_t value) { return std::to_string(value); };
  if (!replay.end().empty()) std::puts(("end of the trace: " + replay.end()).c_str());
  if (replay.machines() == 0) return 2;
  const std::string all = number(replay.events()) + " events";
  if (replay.differsAt() != 0) {
    std::puts((all + ", event " + number(replay.differsAt()) +
               " is answered otherwise than in the real run:\n  " + replay.difference())
                  .c_str());
    return 1;
  }
  std::puts((all + ", all answered as in the real run").c_str());
  return replay.damaged() ? 2 : 0;
}

}  // namespace

int main(int count, char** words) {
  Wish wish;
  if (!understand(count, words, wish)) {
    std::fputs(kUsage, stderr);
    return 2;
  }
  std::ifstream file(wish.file, std::ios::binary);
  if (!file) {
    std::fprintf(stderr, "%s: %s\n", wish.file.c_str(), std::strerror(errno));
    return 2;
  }
  const std::vector<char> bytes{std::istreambuf_iterator<char>(file), {}};
  replay::Replay replay(std::as_bytes(std::span(bytes)));
  replay.goes_on = wish.goes_on;
  if (!wish.quiet) replay.listener = [&](const auto& moment) { tell(wish, moment); };
  replay.run();
  return judge(replay);
}
