// Chunks of tensors in host memory: the codec, its residuals, and the kernels.
#pragma once

#include <cstdlib>
#include <memory>

#include "engine/group/call.hpp"
#include "engine/group/context.hpp"
#include "engine/group/copier.hpp"
#include "engine/group/reduction.hpp"
#include "engine/kernels/error_feedback.hpp"

namespace papilio::engine {

class HostChunks {
 public:
  HostChunks(GroupContext& group, Copier& copier, RoundBuffers& buffers)
      : group_(group), copier_(copier), buffers_(buffers) {}

  // What this rank gives, as it travels; an empty block without memory.
  KeptChunk stage(Call& call, ChunkIndex chunk);
  void reduce(Reduction& job);
  // A result goes into the tensor. False: it came damaged, and Call::input() is as it was.
  bool apply(Call& call, const DataHeader& header, std::span<const std::byte> result);
  void applyKept(Call& call, ChunkIndex chunk, const BlockRef& result);
  // No result will come for that chunk of an average: GroupOptions::fallback.
  void fillLocal(const Call& call, ChunkIndex chunk);

  std::uint64_t residualBytes() const { return feedback_.bytes(); }

 private:
  void averageFinite(Reduction& job);
  void averageClipped(Reduction& job);
  std::vector<double> measureAndRetain(const Reduction& job);
  void average(Reduction& job, bool* nonfinite);
  void averageInTensor(Reduction& job, bool* nonfinite);
  void averageWithFeedback(Reduction& job, bool* nonfinite);
  std::byte* roomToSave();
  void reduceExactly(Reduction& job);
  bool replace(const Call& call, const DataHeader& header, std::span<const std::byte> result,
               const KeptChunk& own) const;

  GroupContext& group_;
  Copier& copier_;
  RoundBuffers& buffers_;
  std::unique_ptr<std::byte, decltype(&std::free)> saved_{nullptr, std::free};  // roomToSave()
  ErrorFeedback feedback_;
  std::vector<std::byte> unrounded_;  // averageWithFeedback()
  std::vector<std::byte> decoded_;    // measureAndRetain()
  std::vector<std::byte> zeros_;      // averageClipped()
};

}  // namespace papilio::engine
