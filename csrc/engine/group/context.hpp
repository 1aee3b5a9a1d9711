// What all parts of a group have in common: who is in it, its protocol machine, and the engine
// around it. Belongs to who drives the engine, except GroupShared.
#pragma once

#include <atomic>
#include <condition_variable>
#include <cstdint>
#include <map>
#include <memory>
#include <mutex>
#include <string>
#include <utility>
#include <vector>

#include "core/recycler.hpp"
#include "core/wire.hpp"
#include "engine/diagnostics/global_ranks.hpp"
#include "engine/diagnostics/report_history.hpp"
#include "engine/diagnostics/test_hook.hpp"
#include "engine/engine.hpp"
#include "engine/fast_path/fast_path.hpp"
#include "engine/memory/block_pool.hpp"
#include "trace/traced_machine.hpp"

namespace papilio::engine {

// What a group needs of the engine around it.
class GroupHost {
 public:
  virtual ~GroupHost() = default;
  virtual Time now() const = 0;
  virtual BlockPool& pool() = 0;
  virtual Transport& transport() = 0;
  // The payload that is being handled, where it lies; copied later if it is kept for long.
  virtual BlockRef borrow(std::span<const std::byte> payload) = 0;
  // The same, in memory that its sender keeps as long as anybody may need it; empty: it does not.
  virtual BlockRef refer(std::span<const std::byte> payload) = 0;
  virtual std::uint64_t bytesUnderWay(PeerId to) const = 0;
  virtual void countFastPath(std::uint64_t bytes) = 0;  // posted, and as many taken
  virtual void connect(GroupId group, Rank to) = 0;     // see GroupContext::need()
  virtual void sendControl(PeerId to, const ControlMessage& message) = 0;
  virtual void schedule(PeerId to) = 0;  // produce() has something for that peer
  virtual void sendFirst() = 0;          // … and what takes long comes after it
  virtual void log(LogLevel level, const std::string& line) = 0;
  virtual fault::Trace* trace() = 0;  // nullptr: none
};

// The part of a group that other threads read.
struct GroupShared {
  explicit GroupShared(std::size_t report_history) : reports(report_history) {}

  std::mutex mutex;
  std::condition_variable changed;
  std::map<Rank, std::string> not_ready;  // ranks that are neither up nor gone, and why
  std::map<Rank, std::string> refused;    // ranks that this one could never meet, and why
  ReportHistory reports;
  std::shared_ptr<FastPath> fast_path;  // may be null
  bool aborted = false;
  bool left = false;
  std::atomic<std::uint64_t> boundaries{0};  // that the local rank has reached
  std::atomic<bool> asks{false};             // it must wait at each for an answer

  std::atomic<std::uint64_t> begun{0};  // the newest collective that a peer has begun
  void onBegun(Seq seq) {
    if (seq.value > begun.load(std::memory_order_relaxed))
      begun.store(seq.value, std::memory_order_relaxed);
  }

  // After the loss of a member, the group no longer attempts the fast path, and frees its memory.
  void endFastPath() {
    std::lock_guard lock(mutex);
    if (const auto last = std::exchange(fast_path, nullptr)) last->leave();
  }
};

// A message that is ready for the transport.
struct Outgoing {
  EncodedHeader header;
  BlockRef payload;
  double pace = 0;  // see LinkTransport::send()
};

// What came of asking for the next message to a rank. `when_idle`: there is one, ahead of its time.
enum class Produced : std::uint8_t { nothing, message, no_memory, when_idle };

struct GroupContext {
  GroupContext(GroupHost& engine, GroupConfig settings, Incarnation own,
               std::shared_ptr<GroupShared> with_others);

  bool checksums() const { return config.options.payload_checksum; }
  void schedule(Rank to) { host.schedule(peers[to.value]); }
  // A call is about to exchange data with these ranks. Connects to those that are `on_demand`.
  void need(const ContributorSet& ranks);
  void sendControl(Rank to, const ControlBody& body);
  void onJoin(Rank rank);
  // Fills in whose it is, and how long `out.payload` is.
  void seal(DataHeader& header, Outgoing& out) const;
  std::string prefix(Seq seq) const;  // of lines for people
  void log(LogLevel level, Seq seq, const std::string& text) const {
    host.log(level, prefix(seq) + text + globalRanksNote(config.name));
  }

  GroupHost& host;
  const GroupConfig config;
  const ContributorSet on_demand;  // the other miners, if this rank is a miner
  std::vector<PeerId> peers;       // by rank; kNoPeer until the engine connects to that rank
  const Incarnation incarnation;
  const std::shared_ptr<GroupShared> shared;
  const std::uint32_t block_bytes;  // of a strict collective, or of a message between two ranks
  Recycler memory;                  // of rounds
  fault::TracedMachine machine;
  ContributorSet joined;                            // the others that have this group, too
  std::map<Rank, std::vector<ControlBody>> unsent;  // for needed ranks that have not joined yet
  bool evicted = false;                             // this rank; it then connects to nobody
  TestHook hook;
};

}  // namespace papilio::engine
