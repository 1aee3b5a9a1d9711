// Chunks of tensors on a device (Codec::device): the steps of host_chunks.hpp, given to the device
// in the order in which they would have been done there. So only what leaves the device, and what
// is decided by what is there, has to wait for it.
#pragma once

#include <memory>

#include "engine/group/chunks.hpp"

namespace papilio::engine {

class DeviceChunks final : public Chunks {
 public:
  explicit DeviceChunks(GroupContext& group) : group_(group) {}

  // Before all else, and as often as one likes. nullptr: this group has no device that it can use.
  DeviceWork* open();

  KeptChunk stage(Call& call, ChunkIndex chunk) override;
  void reduce(Reduction& job, const Reduced& then) override;
  bool apply(Call& call, const DataHeader& header, const Incoming& result) override;
  void applyKept(Call& call, ChunkIndex chunk, const BlockRef& result) override;
  void fillLocal(const Call& call, ChunkIndex chunk) override;

 private:
  struct UnderWay;
  BlockRef allocate(std::uint64_t bytes);  // empty: the device has no room
  BlockRef copyOf(DType dtype, const std::byte* data, std::uint64_t numel);
  void average(Reduction& job);
  void findNonFinite(const std::shared_ptr<UnderWay>& work);
  // As DeviceWork::then(), unless this group has ended meanwhile.
  void whenDone(std::function<void()> step);

  GroupContext& group_;
  DeviceWork* device_ = nullptr;
  std::shared_ptr<const bool> lives_ = std::make_shared<const bool>(true);  // for whenDone()
};

}  // namespace papilio::engine
