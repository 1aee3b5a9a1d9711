#include "core/checksum.hpp"

#include <algorithm>
#include <cstring>

#include "core/checksum_loops.hpp"
#include "core/crc32c.hpp"

namespace papilio {

using detail::Pass;

namespace {

std::size_t setsOf(std::size_t bytes) {
  return std::min((bytes + RunningChecksum::kBand - 1) / RunningChecksum::kBand,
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

// All whole steps; returns what is left.
Pass RunningChecksum::take(Pass pass) {
  past_ = past_ || pass.how == Store::past;
  zeroSetsUpTo(taken_ + pass.size / kStep * kStep);
  while (pass.size >= kStep) {
    std::size_t bytes = 0;
    if (taken_ % kBand == 0 && pass.size >= kSets * kBand) {
      std::array<std::byte*, kSets> lanes{};
      for (std::size_t k = 0; k < kSets; ++k) lanes[k] = lanesAt(taken_ + k * kBand);
      bytes = detail::takeBands(width_, pass, lanes);
    }
    if (bytes == 0) {
      bytes = std::min(pass.size / kStep * kStep, kBand - taken_ % kBand);
      detail::takeSteps(width_, pass, bytes, lanesAt(taken_));
    }
    taken_ += bytes;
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
