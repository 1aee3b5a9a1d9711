// The short way of a small sum within a host (docs/adr/0034). Every rank lays its data into memory
// that all can write to. Who finds everybody's there claims a part, and makes its result. When all
// parts are made the huddle is done, and all copy the one result. Until then any rank can call it
// off, for whatever reason: no tensor has changed, and the call begins as if nothing had happened.
// So it knows no faults, and waits for nobody longer than a moment. Of a larger tensor a beginning
// may stay: it goes in laps, each of which is such a huddle (docs/adr/0036), or with two ranks in a
// duet (duet.hpp). One thread at a time.
#pragma once

#include <array>
#include <atomic>
#include <chrono>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "core/layout.hpp"
#include "engine/checked_sum.hpp"
#include "engine/duet.hpp"
#include "engine/staged_copy.hpp"
#include "engine/test_hook.hpp"
#include "engine/transport.hpp"
#include "engine/way_trial.hpp"
#include "fault/options.hpp"
#include "fault/tally.hpp"

namespace papilio::engine {

class Huddle {
 public:
  using End = fault::Tally::End;
  static constexpr std::uint32_t kMostRanks = 64;
  static std::uint64_t capacity(std::uint32_t ranks);  // bytes of a tensor, in one lap
  static bool takes(std::uint32_t ranks, const RoundShape& shape, float weight);
  static std::uint64_t memoryFor(std::uint32_t ranks);

  // Rank 0 writes `identity` into new memory; the others throw std::runtime_error if it has
  // another.
  Huddle(std::unique_ptr<CommonMemory> memory, std::uint64_t identity, Rank me, std::uint32_t ranks,
         const fault::GroupOptions& options, TestHook hook = TestHook(nullptr));
  ~Huddle();

  bool allHaveIt();  // the memory
  void leave();      // then they have not; any thread, once
  // This rank takes no part in that round; every round is either called off or posted, in order.
  void callOff(Seq seq);
  // Of a shape that it takes(). Nothing is posted to a round that is off already.
  void post(Seq seq, const RoundShape& shape, std::byte* tensor, std::uint16_t witness = 0);
  // Steps until the end; gives up when nothing, or too little, has happened for a while.
  End await();
  // Does what can be done now, one thing at most. False: nothing.
  bool step();
  void giveUp();  // too late for a lap that is done: then the next one may be
  End end() const;
  // When it is done: the result goes into the tensor. False: it is damaged and so is what it was
  // made of, and the tensor is as if that lap had been called off. A duet has summed in place;
  // false: the tally is damaged, as it says done before this rank is.
  bool take();
  // When it is off, once: as Duet::breakOff().
  std::optional<std::uint64_t> breakOff();

  // What a rank has posted to the last lap that was taken here; any thread, until the next post.
  struct Given {
    const std::byte* data;  // not of a duet
    fault::Posted posted;
  };
  Given given(Rank rank) const;

 private:
  static constexpr std::size_t kSizes = 8;  // of calls in laps, by powers of two
  struct Head;
  struct Bank;
  struct Sign;
  struct Room;
  Head& head() const;
  Bank& bank() const;
  Sign& sign(std::uint32_t bank, std::uint32_t rank) const;
  std::byte* data(std::uint32_t bank, std::uint32_t rank) const;
  std::byte* result() const { return data(2, 0); }
  ElementRange bytesOf(std::uint32_t part) const { return partOf(bytes_, part_bytes_, part); }
  fault::Tally tally() const;
  template <class Next>
  bool change(Next next);  // the tally; false: `next` has refused
  void plan(const RoundShape& shape);
  void postLap();
  void postParts();
  void nextLap();
  void judgeWay();
  bool crawls(std::chrono::steady_clock::time_point now) const;
  bool stepDuet();
  bool lookForOthers();
  int sayProcessor();
  bool sharesProcessor();
  std::optional<std::uint32_t> make(std::uint32_t part, const SumPlaces& to, const std::byte* own);
  void makeForAll(std::uint32_t part);
  bool takeParts();
  bool takePart(std::uint32_t part);

  const std::unique_ptr<CommonMemory> memory_;
  const Rank me_;
  const std::uint32_t ranks_;
  const std::uint64_t stride_;  // from sign to sign
  const float weight_;
  const bool drops_nonfinite_;
  TestHook hook_;
  // Two take turns, one for each lap that is done: when a rank overwrites its data, all have
  // posted since, so all have taken what was made of it.
  std::uint32_t bank_ = 0;
  StagedCopy copy_;
  std::vector<CodedInput> inputs_;
  std::vector<Unchecked> unchecked_;
  std::optional<Duet> duet_;             // of two ranks
  std::array<WayTrial, kSizes> trials_;  // of rank 0, for all
  std::unique_ptr<Room> room_;

  // The round.
  Seq seq_;
  RoundShape shape_;
  std::chrono::steady_clock::time_point came_;
  bool in_duet_ = false;
  std::uint64_t terms_ = 0;  // hash of all that has to be equal
  std::uint16_t witness_ = 0;
  std::span<std::byte> whole_;
  std::uint32_t laps_ = 1;
  std::uint64_t lap_bytes_ = 0;
  std::uint32_t parts_ = 0;
  std::uint64_t part_bytes_ = 0;
  std::chrono::steady_clock::time_point all_came_;  // of several laps, after the first
  bool lost_ = false;                               // a lap could not be taken

  // The lap.
  std::uint32_t lap_ = 0;
  Seq number_;                // in the tally
  std::optional<Store> way_;  // of one of several
  std::byte* tensor_ = nullptr;
  std::uint64_t bytes_ = 0;
  std::uint32_t seen_ = 0;                // ranks before this one have posted
  std::uint32_t tried_ = 0;               // parts that this rank has tried to claim
  std::optional<std::uint32_t> claimed_;  // by this rank, and not made yet
  std::uint64_t last_tally_ = 0;
};

}  // namespace papilio::engine
