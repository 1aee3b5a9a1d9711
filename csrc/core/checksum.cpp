#include "core/checksum.hpp"

#include <algorithm>
#include <cstring>

#include "core/checksum_loops.hpp"
#include "core/crc32c.hpp"

namespace papilio {

using detail::Pass;

namespace {

std::size_t setsOf(std::size_t bytes) {
  return std::min((bytes + RunningChecksum::kChecksumBlock - 1) / RunningChecksum::kChecksumBlock,
                  RunningChecksum::kSets);
}

}  // namespace

std::uint32_t checksum(std::span<const std::byte> bytes, std::uint32_t before) {
  return RunningChecksum().end(bytes, before);
}

std::uint32_t copyWithChecksum(std::byte* to, std::span<const std::byte> from, Store how) {
  return RunningChecksum().copyEnd(to, from, how);
}

std::uint32_t replaceWithChecksum(std::byte* to, std::span<const std::byte> from, std::byte* before,
                                  Store saved) {
  return RunningChecksum().replaceEnd(to, from, before, saved);
}

bool copyIfIntact(std::byte* to, std::span<const std::byte> from,
                  const IntermediateChecksums& intermediates, std::uint32_t sum, Store how,
                  AesWidth most) {
  constexpr std::size_t kChecksumBlock = RunningChecksum::kChecksumBlock,
                        kStep = RunningChecksum::kStep;
  RunningChecksum running(most);
  IntermediateChecksums seen{};
  running.storeIntermediatesIn(&seen);
  running.zeroSetsUpTo(from.size());
  // Only whole lines go past the caches; what is in front of the first is copied last.
  const std::size_t head = std::min(-reinterpret_cast<std::uintptr_t>(to) % 64, from.size());
  Pass copy = Pass{from.data(), from.size(), to, nullptr, how}.after(head);
  bool intact = true;
  for (std::size_t block = 0, at = 0; intact; ++block, at += kChecksumBlock) {
    const bool last = block == intermediates.size() || from.size() - at <= kChecksumBlock;
    const auto next = last ? from.subspan(at) : from.subspan(at, kChecksumBlock);
    const std::size_t right = next.data() > copy.from ? next.data() - copy.from : 0;
    const std::size_t both = detail::takeBeside(
        running.width_, next.data(), copy,
        std::min({right, next.size(), kChecksumBlock}) / kStep * kStep, running.lanesAt(at));
    running.advance(both);
    copy = copy.after(both);
    if (last) {
      intact = running.end(next.subspan(both)) == sum;
      break;
    }
    running.add(next.subspan(both));
    intact = seen[block] == intermediates[block];
  }
  if (intact) {
    std::copy_n(from.data(), head, to);
    copyWithChecksum(copy.to, {copy.from, copy.size}, how);
  }
  detail::finishStores();
  return intact;
}

void RunningChecksum::add(std::span<const std::byte> steps) { take({steps.data(), steps.size()}); }

void RunningChecksum::copy(std::byte* to, std::span<const std::byte> steps, Store how) {
  take({steps.data(), steps.size(), to, nullptr, how});
}

std::uint32_t RunningChecksum::end(std::span<const std::byte> rest, std::uint32_t before) {
  return finish({rest.data(), rest.size()}, before);
}

std::uint32_t RunningChecksum::copyEnd(std::byte* to, std::span<const std::byte> rest, Store how) {
  return finish({rest.data(), rest.size(), to, nullptr, how}, 0);
}

std::uint32_t RunningChecksum::replaceEnd(std::byte* to, std::span<const std::byte> rest,
                                          std::byte* before, Store saved) {
  return finish({rest.data(), rest.size(), to, before, saved}, 0);
}

void RunningChecksum::beginWith(std::size_t bytes) {
  taken_ = 0;
  zeroSetsUpTo(bytes);
  taken_ = bytes;
}

void RunningChecksum::zeroSetsUpTo(std::size_t bytes) {
  for (std::size_t set = setsOf(taken_); set < setsOf(bytes); ++set) {
    std::memset(&lanes_[set * kStep], 0, kStep);
  }
}

void RunningChecksum::advance(std::size_t bytes) {
  std::size_t block = taken_ / kChecksumBlock;
  taken_ += bytes;
  for (; intermediates_ != nullptr &&
         block < std::min(taken_ / kChecksumBlock, intermediates_->size());
       ++block) {
    (*intermediates_)[block] = crc32c({lanesAt(block * kChecksumBlock), kStep});
  }
}

// All whole steps; returns what is left.
Pass RunningChecksum::take(Pass pass) {
  past_ = past_ || pass.how == Store::past;
  zeroSetsUpTo(taken_ + pass.size / kStep * kStep);
  while (pass.size >= kStep) {
    std::size_t bytes = 0;
    if (taken_ % kChecksumBlock == 0 && pass.size >= kSets * kChecksumBlock) {
      std::array<std::byte*, kSets> lanes{};
      for (std::size_t k = 0; k < kSets; ++k) lanes[k] = lanesAt(taken_ + k * kChecksumBlock);
      Pass blocks = pass;
      if (intermediates_ != nullptr)
        blocks.size = kSets * kChecksumBlock;  // more would overwrite what they are of
      bytes = detail::takeBlocks(width_, blocks, lanes);
    }
    if (bytes == 0) {
      bytes = std::min(pass.size / kStep * kStep, kChecksumBlock - taken_ % kChecksumBlock);
      detail::takeSteps(width_, pass, bytes, lanesAt(taken_));
    }
    advance(bytes);
    pass = pass.after(bytes);
  }
  return pass;
}

std::uint32_t RunningChecksum::finish(const Pass& pass, std::uint32_t crc) {
  const Pass last = pass.size < kStep ? pass : take(pass);
  if (past_) detail::finishStores();
  if (taken_ != 0) crc = crc32c(std::span(lanes_).first(setsOf(taken_) * kStep), crc);
  if (last.size == 0) return crc;
  if (last.before != nullptr) std::memcpy(last.before, last.to, last.size);
  if (last.to != nullptr) std::memcpy(last.to, last.from, last.size);
  return crc32c({last.to != nullptr ? last.to : last.from, last.size}, crc);
}

}  // namespace papilio
