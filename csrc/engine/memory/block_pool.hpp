// Staging memory: every byte that the network reads or writes lives here, never in a user's tensor.
// Blocks come in three sizes, are counted by reference and go back to a free list. One thread only.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <memory>
#include <span>
#include <utility>
#include <vector>

#include "core/layout.hpp"
#include "core/time.hpp"
#include "engine/transport.hpp"

namespace papilio::engine {

class BlockPool;

namespace detail {
struct Block {
  BlockPool* pool = nullptr;
  std::byte* data = nullptr;
  std::uint32_t capacity = 0;
  std::uint32_t size = 0;
  std::uint32_t references = 0;
  std::uint8_t size_class = 0;
  bool staged = false;    // counts against the staging budget
  bool in_arena = false;  // of the transport; otherwise from the heap
  bool retired = false;   // its pages are not used again
};
}  // namespace detail

// Shared handle of one block; the last one gives it back. Empty handles are falsy.
class BlockRef {
 public:
  BlockRef() = default;
  explicit BlockRef(detail::Block* block) : block_(block) {
    if (block_ != nullptr) ++block_->references;
  }
  BlockRef(const BlockRef& other) : BlockRef(other.block_) {}
  BlockRef(BlockRef&& other) noexcept : block_(std::exchange(other.block_, nullptr)) {}
  BlockRef& operator=(BlockRef other) noexcept {
    std::swap(block_, other.block_);
    return *this;
  }
  ~BlockRef() { release(); }

  explicit operator bool() const { return block_ != nullptr; }
  std::byte* data() { return block_->data; }
  const std::byte* data() const { return block_->data; }
  std::uint32_t size() const { return block_->size; }
  std::span<const std::byte> view() const { return {block_->data, block_->size}; }
  bool foreign() const;  // in the memory of a transport, or of another process

 private:
  friend class BlockPool;
  void release();
  detail::Block* block_ = nullptr;
};

namespace detail {
struct Borrowed : Block {
  std::shared_ptr<const void> hold;
  BlockRef home;  // where its bytes are since they came home
  Time since{};
};
}  // namespace detail

class BlockPool {
 public:
  // `staging_budget`: bytes that tryAllocate() may have in use at once.
  // What allocate() gives out does not count, or kept results would stop the sending that frees
  // them.
  explicit BlockPool(std::uint64_t staging_budget);
  ~BlockPool();
  BlockPool(const BlockPool&) = delete;
  BlockPool& operator=(const BlockPool&) = delete;

  // Takes new blocks from the transport's arena from now on; nullptr: from the heap. Before an
  // arena goes away, all blocks must have come back and releaseIdle() been called.
  void useArena(Arena* arena) { arena_ = arena; }
  void releaseIdle();

  // Wraps bytes in a transport's memory (Transport::hold) as a read-only block.
  BlockRef borrow(std::span<const std::byte> bytes, std::shared_ptr<const void> hold, Time now);
  // The same of bytes that stay there without any doing of this process (Transport::refer).
  BlockRef refer(std::span<const std::byte> bytes, std::shared_ptr<const void> memory);
  // Copies what was borrowed until then, and gives it back to the transport; returns how many
  // blocks.
  std::uint32_t bringHome(Time until);
  // A block of refer() whose bytes are about to go: they are copied if anybody else still has it.
  void bringHome(BlockRef referred);
  Time oldestBorrowed() const { return borrowed_.empty() ? kNever : borrowed_.front()->since; }

  // Empty when the budget is spent: the caller tries again when a block came back.
  BlockRef tryAllocate(std::uint32_t size);
  // From now on it does not count against the budget: who keeps it bounds that itself.
  void unstage(const BlockRef& block) { unstage(*block.block_); }
  // When all have let go of it (if it is one), its pages go back to the system as they are.
  static void retire(const BlockRef& block) {
    if (block) block.block_->retired = true;
  }
  // Is half of the budget left? Then a block may stay for longer than its message.
  bool hasRoom() const { return staged_ <= budget_ / 2; }
  // For what the protocol already bounds (kept contributions within credits, results). Throws
  // std::bad_alloc.
  BlockRef allocate(std::uint32_t size);

  std::uint64_t bytesInUse() const { return in_use_; }
  std::uint64_t bytesResident() const { return resident_; }

  static constexpr std::uint32_t kLargest = kMaxChunkBytes;

 private:
  friend class BlockRef;
  void unstage(detail::Block& block);
  void giveBack(detail::Block* block);
  void giveBack(detail::Borrowed* block);
  detail::Borrowed* lent(std::span<const std::byte> bytes, std::shared_ptr<const void> hold);
  void copyHome(detail::Borrowed* block);
  detail::Block* create(std::uint8_t size_class);
  void destroy(detail::Block* block);

  // Idle blocks above this are freed: a burst does not stay resident.
  static constexpr std::uint64_t kIdleLimit = 24ULL << 20;
  static constexpr std::array<std::uint32_t, 3> kSizes{4 * 1024, 64 * 1024, kLargest};
  static constexpr std::uint8_t kBorrowed = kSizes.size();  // in place of an index of them

  std::uint64_t budget_;
  Arena* arena_ = nullptr;
  std::uint64_t in_use_ = 0;
  std::uint64_t staged_ = 0;
  std::uint64_t resident_ = 0;
  std::array<std::vector<detail::Block*>, kSizes.size()> free_;
  std::deque<detail::Borrowed*> borrowed_;  // not come home, oldest first
  std::vector<std::unique_ptr<detail::Borrowed>> free_borrowed_;
};

inline bool BlockRef::foreign() const { return block_->size_class == BlockPool::kBorrowed; }

}  // namespace papilio::engine
