// Contributions that still have to go to one reducer, and those that are unanswered there. Only so
// many may be (core/layout.hpp): what a reducer holds stays small.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <iterator>
#include <map>
#include <memory_resource>
#include <utility>

#include "core/ids.hpp"
#include "core/layout.hpp"

namespace papilio {

class CreditQueue {
 public:
  struct Item {
    Seq seq;
    ChunkIndex chunk;
    Rank owner;  // of the shard; a successor gets chunks of several shards
  };
  using Key = std::pair<Seq, ChunkIndex>;

  CreditQueue() = default;
  explicit CreditQueue(std::pmr::memory_resource* memory, std::uint32_t credits = kCredits)
      : queue_(memory), unanswered_(memory), credits_(credits) {}

  void push(const Item& item) {
    // A repeat after damage goes first: it holds a credit, and when all credits are held by chunks
    // that came damaged, nothing else can go.
    if (unanswered_.count(keyOf(item)) != 0) return queue_.push_front(item);
    // A chunk is pushed again when its partial sum is ready, near the front, or its route changes.
    const auto same = [&](const Item& other) { return keyOf(other) == keyOf(item); };
    const auto front = std::min<std::ptrdiff_t>(credits_, std::ssize(queue_));
    if (std::any_of(queue_.begin(), queue_.begin() + front, same)) return;
    auto at = queue_.end();
    while (at != queue_.begin() && keyOf(item) < keyOf(*std::prev(at))) --at;
    if (at == queue_.begin() || !same(*std::prev(at))) queue_.insert(at, item);
  }

  // Returns the next item if `credits`, or the item's own limit if that is lower, allow sending it.
  //
  // A successor that takes over a shard in the middle of a round may get its chunks in a different
  // order from each sender. If two senders spend their credits on different chunks, each chunk
  // waits for the other sender. The lowest chunk therefore needs no credit: all senders reach the
  // lowest chunk that is open at the reducer, which can then complete it.
  const Item* next(std::uint32_t credits = kInternetCredits) const {
    if (queue_.empty()) return nullptr;
    const Item& item = queue_.front();
    const Key key = keyOf(item);
    if (unanswered_.empty() || key < unanswered_.begin()->first) return &item;
    if (unanswered_.count(key) != 0) return &item;
    return unanswered_.size() < std::min(credits, credits_) && inWindow(item) ? &item : nullptr;
  }

  // It goes, and takes a credit; or nobody wants it any more.
  void take() {
    unanswered_.emplace(keyOf(queue_.front()), queue_.front().owner);
    queue_.pop_front();
  }
  void drop() { queue_.pop_front(); }
  // The chunk is settled: its credit is free again.
  void onAnswered(Seq seq, ChunkIndex chunk) { unanswered_.erase({seq, chunk}); }
  // Forgets what is queued of the round, and frees its credits.
  void forget(Seq seq) {
    std::erase_if(queue_, [&](const Item& item) { return item.seq == seq; });
    std::erase_if(unanswered_, [&](const auto& entry) { return entry.first.first == seq; });
  }

  bool idle() const { return queue_.empty() && unanswered_.empty(); }
  std::size_t queued() const { return queue_.size(); }
  std::size_t unanswered() const { return unanswered_.size(); }

 private:
  static Key keyOf(const Item& item) { return {item.seq, item.chunk}; }

  // Who contributes to a chunk has the results of those that lie a window before it in the shard,
  // and its reducer counts on that.
  bool inWindow(const Item& item) const {
    for (auto it = unanswered_.lower_bound({item.seq, ChunkIndex{0}}); it != unanswered_.end();
         ++it) {
      const auto& [key, owner] = *it;
      if (key.first != item.seq) break;
      if (owner == item.owner) return item.chunk.value < key.second.value + credits_;
    }
    return true;
  }

  std::pmr::deque<Item> queue_;          // in ascending order, but for repeats
  std::pmr::map<Key, Rank> unanswered_;  // and the owner of the shard
  std::uint32_t credits_ = kCredits;
};

}  // namespace papilio
