// The buffers that Papilio allocates itself, in pinned memory or on a GPU. They are never freed,
// because that would wait for the whole device and invalidate their registrations. Thread-safe.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <mutex>
#include <vector>

namespace papilio::slices {

enum class Place : std::uint8_t { pinned, device };

struct Block {
  std::byte* data;
  std::size_t bytes;
  Place place;
};

// Nobody else gets the block until the last copy of this is gone. A transfer that cannot be
// cancelled keeps a copy, which quarantines the block until the transfer has ended.
using Lease = std::shared_ptr<const Block>;

class Blocks {
 public:
  static constexpr std::size_t kMostBytesPerPlace = 320 << 20;
  // Returns null if there is no memory.
  using Allocate = std::function<std::byte*(std::size_t bytes, Place place)>;

  explicit Blocks(Allocate allocate) : allocate_(std::move(allocate)) {}

  // Returns null at the limit, or if the allocation fails. The pool must outlive the lease.
  Lease lease(std::size_t bytes, Place place);

 private:
  Lease lend(const Block& block);

  const Allocate allocate_;
  std::mutex mutex_;
  std::vector<Block> idle_;
  std::size_t allocated_[2] = {};  // by place
};

}  // namespace papilio::slices
