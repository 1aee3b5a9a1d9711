#include "slices/blocks.hpp"

#include <algorithm>

namespace papilio::slices {

Lease Blocks::lease(std::size_t bytes, Place place) {
  std::unique_lock lock(mutex_);
  const auto idle = std::ranges::find_if(
      idle_, [&](const Block& block) { return block.bytes == bytes && block.place == place; });
  if (idle != idle_.end()) {
    const Block block = *idle;
    idle_.erase(idle);
    return lend(block);
  }
  std::size_t& allocated = allocated_[static_cast<int>(place)];
  if (bytes > kMostBytesPerPlace - allocated) return nullptr;
  allocated += bytes;
  lock.unlock();  // an allocation can wait for the device
  if (std::byte* data = allocate_(bytes, place)) return lend({data, bytes, place});
  lock.lock();
  allocated -= bytes;
  return nullptr;
}

Lease Blocks::lend(const Block& block) {
  return {new Block(block), [this](const Block* returned) {
            const std::unique_ptr<const Block> owner(returned);
            const std::lock_guard lock(mutex_);
            idle_.push_back(*returned);
          }};
}

}  // namespace papilio::slices
