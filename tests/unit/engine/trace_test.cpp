// PAPILIO_TRACE: a job with a death in it is lived through again, from the files that it left.
#include <gtest/gtest.h>
#include <unistd.h>

#include <array>
#include <cstdlib>
#include <filesystem>
#include <fstream>
#include <iterator>
#include <random>

#include "engine/cluster.hpp"
#include "engine/diagnostics/trace_file.hpp"
#include "replay/replay.hpp"

namespace papilio::engine::testing {
namespace {

using replay::Replay;
using Bytes = std::vector<std::byte>;

class Folder {
 public:
  Folder() {
    std::array<char, 64> name{"/tmp/papilio-trace-XXXXXX"};
    path_ = mkdtemp(name.data());
  }
  ~Folder() { std::filesystem::remove_all(path_); }
  std::string operator/(const std::string& name) const { return path_ + "/" + name; }

 private:
  std::string path_;
};

Bytes read(const std::string& path) {
  std::ifstream file(path, std::ios::binary);
  const std::vector<char> chars{std::istreambuf_iterator<char>(file), {}};
  const auto bytes = std::as_bytes(std::span(chars));
  return {bytes.begin(), bytes.end()};
}

void everybody(Cluster& cluster, const std::vector<std::uint32_t>& ranks, std::uint64_t numel) {
  std::vector<std::vector<float>> tensors(ranks.size(), std::vector<float>(numel, 1.0F));
  std::vector<Pending> pending;
  for (std::size_t i = 0; i < ranks.size(); ++i) {
    pending.push_back(allreduce(*cluster.groups[ranks[i]], tensors[i], tolerant(numel)));
  }
  for (auto& each : pending) get(each);
}

void everybodyGathers(Cluster& cluster) {
  std::vector<Bytes> mine(cluster.size(), Bytes(300'000, std::byte{1}));
  std::vector<std::vector<Bytes>> theirs(cluster.size());
  std::vector<Pending> pending;
  for (std::uint32_t r = 0; r < cluster.size(); ++r) {
    pending.push_back(
        strict(*cluster.groups[r], allgatherRequest(cluster.size(), mine[r], theirs[r])));
  }
  for (auto& each : pending) EXPECT_FALSE(get(each).error);
}

// Traces of three ranks, by rank, of which the last one dies.
const std::vector<Bytes>& job() {
  static const std::vector<Bytes> traces = [] {
    const Folder folder;
    setenv("PAPILIO_TRACE", (folder / "trace.%r").c_str(), 1);
    {
      Cluster cluster(3);
      everybody(cluster, {0, 1, 2}, 400'000);
      everybodyGathers(cluster);
      cluster.network.kill(2);
      EXPECT_TRUE(eventually(
          [&] { return cluster.groups[0]->peers().at(2).state == fault::PeerState::dead; }));
      everybody(cluster, {0, 1}, 400'000);
      cluster.groups[0]->ban(Rank{1}, "to try it", 1s);
      cluster.groups[0]->unban(Rank{1});
      everybody(cluster, {0, 1}, 100);
    }
    unsetenv("PAPILIO_TRACE");
    return std::vector<Bytes>{read(folder / "trace.0"), read(folder / "trace.1"),
                              read(folder / "trace.2")};
  }();
  return traces;
}

std::string storyOf(Replay& replay) {
  std::string out;
  replay.listener = [&](const replay::Moment& moment) { out += moment.line.text + "\n"; };
  replay.run();
  return out;
}

TEST(Trace, OfEachRankIsAnsweredAsInTheRealRun) {
  for (const auto& trace : job()) {
    Replay replay(trace);
    replay.run();
    EXPECT_EQ(replay.differsAt(), 0u) << replay.difference();
    EXPECT_EQ(replay.end(), "the engine was shut down");
    EXPECT_EQ(replay.machines(), 1u);
    EXPECT_GT(replay.events(), 50u);
  }
}

TEST(Trace, TellsTheStory) {
  Replay replay(job()[0]);
  const std::string story = storyOf(replay);
  for (const char* part :
       {"is rank 0 of 3", "enters seq 1 allreduce AVG float32 numel=400000", "enters seq 2",
        "RETURNS seq 1 complete", "hears that rank 2 is gone (dead)", "EVENT peer_lost rank 2",
        "RETURNS seq 3 degraded", "blames 2:dead", "bans rank 1: to try it"}) {
    EXPECT_NE(story.find(part), std::string::npos) << part << " is not in\n" << story;
  }
}

TEST(Trace, AChangedRuleIsNoticedAtTheEventWhereItMatters) {
  Replay replay(job()[0]);
  replay.rules = [](fault::MachineConfig& config) { config.options.min_peers = 3; };
  const std::string story = storyOf(replay);
  EXPECT_NE(replay.differsAt(), 0u);
  EXPECT_EQ(replay.difference().find("enters seq 3"), 0u) << replay.difference() << story;
  EXPECT_NE(replay.difference().find("QuorumLost"), std::string::npos);
  const auto at = replay.differsAt();
  replay.goes_on = true;
  replay.run();
  EXPECT_EQ(replay.differsAt(), at) << "the first one counts";
  EXPECT_EQ(replay.end(), "the engine was shut down");
}

TEST(Trace, WhatIsBeforeACutIsThere) {
  const Bytes& whole = job()[0];
  Replay all(whole);
  all.run();
  std::uint64_t before = 0;
  for (std::size_t size = 8; size < whole.size(); size += 1 + whole.size() / 200) {
    Replay replay{std::span(whole).first(size)};
    replay.run();
    EXPECT_EQ(replay.differsAt(), 0u);
    EXPECT_FALSE(replay.damaged()) << replay.end();
    EXPECT_FALSE(replay.end().empty());
    EXPECT_GE(replay.events(), before);
    EXPECT_LE(replay.events(), all.events());
    before = replay.events();
  }
  EXPECT_GT(before, all.events() / 2);
}

TEST(Trace, WhatIsBeforeDamageIsThere) {
  std::minstd_rand chance(1);
  for (int i = 0; i < 200; ++i) {
    Bytes trace = job()[1];
    trace[chance() % trace.size()] ^= std::byte{4};
    Replay replay(trace);
    replay.run();
    EXPECT_EQ(replay.differsAt(), 0u) << replay.difference();
    EXPECT_NE(replay.end(), "the engine was shut down");
  }
}

// Nonsense behind a good checksum: somebody wrote it, or another build did. Not in the rank's own
// entries: a tensor of a terabyte is possible, and costs what it costs.
TEST(Trace, NothingInItIsTrusted) {
  using fault::Machine;
  std::minstd_rand chance(1);
  const auto change = [&](Bytes& record) {
    const int place = std::to_integer<int>(record[0]) - fault::kFirstCallRecord;
    if (place == fault::MachineCalls::placeOf<&Machine::enterAllreduce>() || chance() % 50 != 0) {
      return;
    }
    record[chance() % record.size()] = static_cast<std::byte>(chance());
  };
  for (std::size_t i = 0; i < 300; ++i) {
    fault::TraceReader reader(job()[i % 2]);
    ByteWriter changed;
    fault::beginTrace(changed);
    while (const auto record = reader.next()) {
      Bytes copy(record->begin(), record->end());
      change(copy);
      fault::addRecord(changed, copy);
    }
    Replay replay(changed.view());
    replay.goes_on = i % 4 == 0;
    storyOf(replay);
    EXPECT_FALSE(replay.end().empty() && replay.differsAt() == 0);
  }
}

// A real run's records differ each time, so random changes reach its configuration only rarely.
TEST(Trace, NoByteOfTheConfigurationIsTrusted) {
  const std::size_t size = fault::TraceReader(job()[0]).next()->size();
  std::size_t refused = 0;
  for (std::size_t at = 0; at < size; ++at) {
    for (const int value : {0, 1, 2, 3, 4, 6, 7, 0x7f, 0x80, 0xff}) {
      fault::TraceReader reader(job()[0]);
      ByteWriter changed;
      fault::beginTrace(changed);
      for (bool first = true; const auto record = reader.next(); first = false) {
        Bytes copy(record->begin(), record->end());
        if (first) copy[at] = static_cast<std::byte>(value);
        fault::addRecord(changed, copy);
      }
      Replay replay(changed.view());
      replay.goes_on = true;
      replay.run();
      EXPECT_FALSE(replay.end().empty());
      if (replay.end() == "event 1 is no configuration of a machine") ++refused;
    }
  }
  EXPECT_GT(refused, 0U);
}

TEST(Trace, ATimeThatNoClockShowsIsRefused) {
  using fault::Machine;
  constexpr std::size_t kTime = 1 + sizeof(std::uint32_t);  // behind the kind and the machine
  constexpr int kKind =
      fault::kFirstCallRecord + fault::MachineCalls::placeOf<&Machine::onAccepted>();
  for (const std::uint8_t highest : {0x4d, 0x7f, 0x80, 0xfd}) {
    fault::TraceReader reader(job()[0]);
    ByteWriter changed;
    fault::beginTrace(changed);
    std::uint64_t records = 0, at = 0;
    while (const auto record = reader.next()) {
      ++records;
      Bytes copy(record->begin(), record->end());
      if (at == 0 && std::to_integer<int>(copy[0]) == kKind) {
        copy[kTime + sizeof(std::int64_t) - 1] = std::byte{highest};
        at = records;
      }
      fault::addRecord(changed, copy);
    }
    ASSERT_NE(at, 0u) << "the trace has no such record";
    Replay replay(changed.view());
    replay.run();
    EXPECT_EQ(replay.end().find("event " + std::to_string(at) + " is not possible"), 0u)
        << replay.end();
  }
}

TEST(Trace, APatienceThatNobodyHasIsRefused) {
  for (const Duration patience : {Duration(1h), Duration(-1s), Duration::max() / 2}) {
    fault::MachineConfig config;
    config.options.patience = patience;
    fault::Packer record;
    record.put(fault::kMachineRecord);
    record.put(std::uint32_t{0});
    record.put(config);
    ByteWriter trace;
    fault::beginTrace(trace);
    fault::addRecord(trace, record.view());
    Replay replay(trace.view());
    replay.run();
    EXPECT_EQ(replay.end() == "event 1 is no configuration of a machine", patience != 1h);
  }
}

TEST(TraceFile, StopsAtItsLimitAndSaysSo) {
  const Folder folder;
  std::vector<std::string> lines;
  const auto log = [&](LogLevel, const std::string& line) { lines.push_back(line); };
  TraceFile file(folder / "trace", 5000, log);
  const Bytes record(100, std::byte{1});
  int kept = 0;
  while (file.add(record)) ++kept;
  EXPECT_FALSE(file.add(record));
  const Bytes trace = read(folder / "trace");
  EXPECT_LE(trace.size(), 5000u);
  EXPECT_GT(trace.size(), 4800u);
  fault::TraceReader reader(trace);
  for (int i = 0; i < kept; ++i) EXPECT_TRUE(reader.next());
  EXPECT_FALSE(reader.next());
  EXPECT_EQ(reader.end(), "it was full (PAPILIO_TRACE_MB)");
  ASSERT_EQ(lines.size(), 1u);
  EXPECT_NE(lines[0].find("PAPILIO_TRACE_MB"), std::string::npos);
}

TEST(TraceFile, LeavesOthersAlone) {
  const Folder folder;
  TraceFile first(folder / "trace", 5000, {});
  TraceFile second(folder / "trace", 5000, {});
  EXPECT_EQ(first.path(), folder / "trace");
  EXPECT_EQ(second.path(), folder / "trace.1");
}

TEST(TraceFile, IsNamedAfterRankAndProcess) {
  const Folder folder;
  const std::string process = std::to_string(getpid());
  const std::pair<const char*, std::string> names[] = {{"a", "a.3." + process},
                                                       {"b%r", "b3"},
                                                       {"c%p", "c" + process},
                                                       {"d%p-%r", "d" + process + "-3"}};
  for (const auto& [wanted, name] : names) {
    setenv("PAPILIO_TRACE", (folder / wanted).c_str(), 1);
    EXPECT_EQ(TraceFile::wanted(Rank{3}, {})->path(), folder / name);
  }
  setenv("PAPILIO_TRACE_MB", "much", 1);
  EXPECT_THROW(TraceFile::wanted(Rank{3}, {}), std::invalid_argument);
  unsetenv("PAPILIO_TRACE_MB");
  setenv("PAPILIO_TRACE", (folder / "nowhere/trace").c_str(), 1);
  EXPECT_THROW(TraceFile::wanted(Rank{3}, {}), std::invalid_argument);
  unsetenv("PAPILIO_TRACE");
  EXPECT_EQ(TraceFile::wanted(Rank{3}, {}), nullptr);
}

}  // namespace
}  // namespace papilio::engine::testing
