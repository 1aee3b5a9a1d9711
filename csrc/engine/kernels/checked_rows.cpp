#include "engine/kernels/checked_rows.hpp"

#include <algorithm>
#include <array>
#include <cstring>
#include <memory_resource>
#include <type_traits>
#include <vector>

#include "core/ask_ahead.hpp"
#include "engine/kernels/divisor.hpp"
#include "engine/kernels/row_widths.hpp"

namespace papilio::engine {

#if defined(__x86_64__)

namespace {

constexpr std::size_t kRow = RunningChecksum::kStep;
constexpr std::size_t kChecksumBlock = RunningChecksum::kChecksumBlock;

struct Rows {
  std::span<const RowInput> inputs;
  std::uint64_t bytes;
  RunningChecksum* result;
  SumPlaces to;
  bool checks;
};

// Bytes that pass, and the lanes of their checksum, if one is wanted. Outside of functions for
// AVX-512, GCC would tell an allocator that 16 bytes are enough for such lanes.
template <class Width>
struct alignas(64) Stream {
  static constexpr std::size_t kParts = kRow / sizeof(typename Width::Floats);
  typename Width::Lanes lanes[kParts];
  const std::byte* data;
  bool checked;

  void take(RunningChecksum* sum, std::uint64_t place) {
    checked = sum != nullptr;
#pragma GCC unroll 4
    for (std::size_t k = 0; k < kParts; ++k) {
      typename Width::Lanes part{};
      if (checked) std::memcpy(&part, sum->lanesAt(place) + k * sizeof part, sizeof part);
      lanes[k] = part;
    }
  }
  void give(RunningChecksum* sum, std::uint64_t place) const {
    if (!checked) return;
#pragma GCC unroll 4
    for (std::size_t k = 0; k < kParts; ++k) {
      const typename Width::Lanes part = lanes[k];
      std::memcpy(sum->lanesAt(place) + k * sizeof part, &part, sizeof part);
    }
  }
};

template <class Width>
using Row = typename Width::Floats[Stream<Width>::kParts];

template <class Width>
void scale(Row<Width>& row, double factor) {
  if (factor == 1) return;
#pragma GCC unroll 4
  for (auto& value : row) Width::multiply(value, factor);
}

// The divider works beside the checksums, so here it is the faster way.
template <class Width>
void scale(Row<Width>& row, Divisor divisor) {
#pragma GCC unroll 4
  for (auto& value : row) value /= divisor.by;
}

template <class Width, bool checked>
void addRow(Row<Width>& sum, Stream<Width>& in, std::uint64_t at) {
  const std::byte* const data = in.data + at;
#pragma GCC unroll 4
  for (std::size_t k = 0; k < Stream<Width>::kParts; ++k) {
    typename Width::Floats value;
    std::memcpy(&value, data + k * sizeof value, sizeof value);
    if constexpr (checked) Width::absorb(in.lanes[k], value);
    sum[k] += value;
  }
}

template <class Width>
void storeRow(const SumPlaces::Extra& to, std::uint64_t at, const Row<Width>& row) {
  constexpr std::size_t kParts = Stream<Width>::kParts;
  if (to.how == Store::past) {
#pragma GCC unroll 4
    for (std::size_t k = 0; k < kParts; ++k) {
      Width::storePast(to.at + at + k * sizeof row[k], row[k]);
    }
    return;
  }
#pragma GCC unroll 4
  for (std::size_t k = 0; k < kParts; ++k) {
    const typename Width::Floats value = row[k];
    std::memcpy(to.at + at + k * sizeof value, &value, sizeof value);
  }
}

// One row of all inputs. x * 0, which goes to `odd`, is zero but for a NaN or an infinity. Each
// question is asked once for the row: with AVX2 the instructions take longer than the caches.
template <class Width>
void sumRow(const Rows& job, auto by, auto& streams, Stream<Width>& result, std::uint64_t at,
            std::uint64_t ahead, typename Width::Floats& odd) {
  using Floats = typename Width::Floats;
  constexpr std::size_t kParts = Stream<Width>::kParts;
  std::byte* const out = job.to.out;
  const std::size_t count = streams.size();
  Row<Width> sum;
#pragma GCC unroll 4
  for (Floats& each : sum) each = -Floats{};  // unlike zero, this leaves a -0 as it is
#pragma GCC unroll 8
  for (std::size_t i = 0; i < count; ++i) {
    Stream<Width>& in = streams[i];
    askToRead(in.data + ahead), askToRead(in.data + ahead + kRow / 2);
    in.checked ? addRow<Width, true>(sum, in, at) : addRow<Width, false>(sum, in, at);
  }
  askToWrite(out + ahead), askToWrite(out + ahead + kRow / 2);
  scale<Width>(sum, by);
  if (job.to.before.at != nullptr) {
    Row<Width> was;
#pragma GCC unroll 4
    for (std::size_t k = 0; k < kParts; ++k) {
      Floats value;
      std::memcpy(&value, out + at + k * sizeof value, sizeof value);
      was[k] = value;
    }
    storeRow<Width>(job.to.before, at, was);
  }
  if (const SumPlaces::Extra& copy = job.to.copy; copy.at != nullptr) {
    // Who has read it last still has its lines.
    if (!copy.past()) askToWrite(copy.at + ahead), askToWrite(copy.at + ahead + kRow / 2);
    storeRow<Width>(copy, at, sum);
  }
  Floats zero = sum[0] * 0;
#pragma GCC unroll 4
  for (std::size_t k = 0; k < kParts; ++k) {
    const Floats value = sum[k];
    std::memcpy(out + at + k * sizeof value, &value, sizeof value);
    Width::absorb(result.lanes[k], value);
    if (k != 0) zero += value * 0;
  }
  odd += zero;
}

// How many bytes ahead lines are asked for. On an EPYC without AVX-512 a sum of eight takes up to a
// third longer with 2048 than with 256.
template <class Width>
std::uint64_t leadOf(std::size_t inputs, std::size_t blocks) {
  if (std::is_same_v<Width, HalfLines> && inputs >= 4) return 256;
  return blocks == 1 ? 2048 : 768;
}

// Sums `blocks` checksum blocks side by side, from `start` to `stop`. `streams` has one stream for
// each block and input.
template <class Width, class Streams, std::size_t blocks>
bool sumChecksumBlocks(const Rows job, auto by, std::array<Streams, blocks>& streams,
                       std::uint64_t start, std::uint64_t stop) {
  const std::size_t count = streams[0].size();
  const std::uint64_t lead = leadOf<Width>(count, blocks);
  typename Width::Floats odd{};
  for (; start < stop; start += blocks * kChecksumBlock) {
    std::array<Stream<Width>, blocks> result;
#pragma GCC unroll 4
    for (std::size_t b = 0; b < blocks; ++b) {
#pragma GCC unroll 8
      for (std::size_t i = 0; i < count; ++i) {
        streams[b][i].data = job.inputs[i].data;
        streams[b][i].take(job.checks ? job.inputs[i].seen : nullptr, start + b * kChecksumBlock);
      }
      result[b].take(job.result, start + b * kChecksumBlock);
    }
    const std::uint64_t end = std::min(start + kChecksumBlock, stop);
    for (std::uint64_t at = start; at < end; at += kRow) {
      // Never beyond the end: what lies there may be in use by another rank.
      std::uint64_t ahead = at + lead + (at + lead < end ? 0 : (blocks - 1) * kChecksumBlock);
      if (ahead >= stop) ahead = at;
#pragma GCC unroll 4
      for (std::size_t b = 0; b < blocks; ++b) {
        sumRow(job, by, streams[b], result[b], at + b * kChecksumBlock, ahead + b * kChecksumBlock,
               odd);
      }
    }
#pragma GCC unroll 4
    for (std::size_t b = 0; b < blocks; ++b) {
#pragma GCC unroll 8
      for (std::size_t i = 0; i < count; ++i) {
        streams[b][i].give(job.inputs[i].seen, start + b * kChecksumBlock);
      }
      result[b].give(job.result, start + b * kChecksumBlock);
    }
  }
  const auto all = odd;
  bool found = false;
  for (std::size_t k = 0; k < sizeof all / sizeof(float); ++k) found = found || all[k] != 0;
  return found;
}

// Any number of inputs, whose lanes stay in the first-level cache.
template <class Width>
bool sumMany(const Rows& job, auto by) {
  alignas(64) std::array<std::byte, 64 * sizeof(Stream<Width>)> room;
  std::pmr::monotonic_buffer_resource memory(room.data(), room.size());
  std::pmr::vector<Stream<Width>> streams(job.inputs.size(), &memory);
  std::array all{std::span(streams)};
  return sumChecksumBlocks<Width>(job, by, all, 0, job.bytes);
}

// With the lanes in registers no store of theirs waits behind one that has missed the caches.
template <class Width, std::size_t inputs, std::size_t blocks>
bool sumInRegisters(const Rows& job, auto by, std::uint64_t start, std::uint64_t stop) {
  std::array<std::array<Stream<Width>, inputs>, blocks> streams;
  return sumChecksumBlocks<Width>(job, by, streams, start, stop);
}

template <class Width, std::size_t most>
bool sumFew(const Rows& job, auto by) {
  if constexpr (most < 2) {
    return sumMany<Width>(job, by);
  } else {
    if (job.inputs.size() != most) return sumFew<Width, most - 1>(job, by);
    std::uint64_t done = 0;
    bool found = false;
    // Too few streams to keep the memory busy, and registers enough for more.
    if constexpr (most == 2 && std::is_same_v<Width, WholeLines>) {
      constexpr std::size_t kBlocksAtOnce = RunningChecksum::kSets;
      done = job.bytes / (kBlocksAtOnce * kChecksumBlock) * (kBlocksAtOnce * kChecksumBlock);
      found = sumInRegisters<Width, most, kBlocksAtOnce>(job, by, 0, done);
    }
    return sumInRegisters<Width, most, 1>(job, by, done, job.bytes) || found;
  }
}

// Not inlined: no arithmetic may move past the look at what the processor has noted.
[[gnu::noinline, gnu::flatten, gnu::target("avx2,aes")]] bool sumBlocks(const Rows& job, auto by) {
  return sumMany<Blocks>(job, by);
}

[[gnu::noinline, gnu::flatten, gnu::target("avx2,vaes")]] bool sumHalfLines(const Rows& job,
                                                                            auto by) {
  return sumFew<HalfLines, 4>(job, by);
}

[[gnu::noinline, gnu::flatten, gnu::target("avx512f,vaes")]] bool sumWholeLines(const Rows& job,
                                                                                auto by) {
  return sumFew<WholeLines, 8>(job, by);
}

}  // namespace

AesWidth widestRows() {
  static const bool there = __builtin_cpu_supports("avx2");
  return there ? widestAes() : AesWidth::none;
}

bool sumCheckedRows(AesWidth width, std::span<RowInput> inputs, std::uint64_t bytes, Factor factor,
                    RunningChecksum& result, const SumPlaces& to) {
  if (bytes == 0) return false;  // the smallest sums would notice the way through the loops
  for (const auto& input : inputs) {
    if (input.seen != nullptr) input.seen->beginWith(bytes);
  }
  result.beginWith(bytes);
  Rows job{inputs, bytes, &result, to, true};
  const auto sum = [&](auto by) {
    const bool found = width == AesWidth::whole_lines  ? sumWholeLines(job, by)
                       : width == AesWidth::half_lines ? sumHalfLines(job, by)
                                                       : sumBlocks(job, by);
    // Stores past the caches are not in order with others.
    if (to.copy.past() || to.before.past()) _mm_sfence();
    return found;
  };
  if (factor.one()) return sum(1.0);
  // What a division has left can be done again as long as all inputs are there.
  const auto replaced = std::ranges::find(inputs, to.out, &RowInput::data);
  const bool all_stay = replaced == inputs.end() || to.before.at != nullptr;
  if (const Divisor divisor = divisorOf(factor); divisor.by != 0 && all_stay) {
    const Noted noted;
    const bool found = sum(divisor);
    if (!noted.any()) return found;
    result.beginWith(bytes);  // once more; the inputs have been checked
    job.checks = false;
    job.to.before = {};
    if (replaced != inputs.end()) replaced->data = to.before.at;
  }
  return sum(factor.times / factor.over);
}

#else

AesWidth widestRows() { return AesWidth::none; }
bool sumCheckedRows(AesWidth, std::span<RowInput>, std::uint64_t, Factor, RunningChecksum&,
                    const SumPlaces&) {
  return false;
}

#endif

}  // namespace papilio::engine
