#include "engine/kernels/checked_sum.hpp"

#include <algorithm>
#include <array>
#include <cstring>
#include <memory_resource>
#include <utility>
#include <vector>

#include "engine/memory/stream_copy.hpp"

namespace papilio::engine {

namespace {

// As far as sumFloats() fetches ahead: while one slice is summed, the next one comes. With 4 KiB
// half of it comes too late, and checking costs what it did apart from the sum.
constexpr std::uint64_t kSlice = 2048;  // bytes

void look(Unchecked& at, std::span<const std::byte> slice, bool last) {
  if (last) {
    at.intact = at.seen.end(slice) == at.expected;
  } else {
    at.seen.add(slice);
  }
}

// Rows go past the caches in whole lines only.
bool takesRows(const SumPlaces::Extra& place) {
  return !place.past() || reinterpret_cast<std::uintptr_t>(place.at) % 64 == 0;
}

bool goesByRows(DType dtype, std::span<const CodedInput> inputs, const SumPlaces& to) {
  return dtype == DType::float32 && !inputs.empty() && takesRows(to.copy) &&
         std::ranges::all_of(inputs, [](const auto& input) { return input.weight == 1; });
}

}  // namespace

std::uint32_t reduceChecked(DType dtype, std::span<const CodedInput> inputs, std::uint64_t numel,
                            Factor factor, std::span<Unchecked> unchecked, SumPlaces to, bool* bad,
                            AesWidth width) {
  std::array<std::byte, 2048> room;
  std::pmr::monotonic_buffer_resource memory(room.data(), room.size());
  RunningChecksum result;
  const std::uint64_t bytes = numel * elementSize(dtype);
  std::uint64_t done = 0;
  if (!takesRows(to.before)) streamCopy(std::exchange(to.before, {}).at, to.out, bytes);
  if (width != AesWidth::none && goesByRows(dtype, inputs, to)) {
    std::pmr::vector<RowInput> rows(&memory);
    rows.reserve(inputs.size());
    for (const auto& input : inputs) rows.push_back({input.data, nullptr});
    for (auto& each : unchecked) rows[each.input].seen = &each.seen;
    done = bytes / RunningChecksum::kStep * RunningChecksum::kStep;
    if (sumCheckedRows(width, rows, done, factor, result, to) && bad != nullptr) *bad = true;
  }
  if (done == bytes) {
    for (auto& each : unchecked) look(each, {}, true);
    return result.end({});
  }
  if (to.before.past()) {
    streamCopy(std::exchange(to.before, {}).at + done, to.out + done, bytes - done);
  }
  std::pmr::vector<ReduceInput> slice(&memory);
  slice.reserve(inputs.size());
  for (const auto& input : inputs) slice.push_back({input.data + done, input.weight});
  while (true) {
    const std::uint64_t size = std::min(kSlice, bytes - done);
    const std::uint64_t left = bytes - done - size;
    for (auto& each : unchecked) look(each, {slice[each.input].data, size}, left == 0);
    const std::span sum(to.out + done, size);
    if (to.before.at != nullptr) std::memcpy(to.before.at + done, sum.data(), size);
    bool found = false;
    reduceWeighted(dtype, slice, size / elementSize(dtype), factor, sum.data(),
                   bad != nullptr ? &found : nullptr, left);
    if (found) *bad = true;
    if (to.copy.at != nullptr) {
      if (left == 0) return result.copyEnd(to.copy.at + done, sum, to.copy.how);
      result.copy(to.copy.at + done, sum, to.copy.how);
    } else {
      if (left == 0) return result.end(sum);
      result.add(sum);
    }
    for (auto& input : slice) input.data += size;
    done += size;
  }
}

std::uint32_t reduceStrictChecked(const RoundShape& shape, std::span<const CodedInput> inputs,
                                  std::uint64_t numel, std::span<Unchecked> unchecked,
                                  const SumPlaces& to) {
  if (const auto factor = strictFactor(shape.dtype, shape.op, inputs.size(), shape.premul)) {
    return reduceChecked(shape.dtype, inputs, numel, *factor, unchecked, to, nullptr);
  }
  const std::uint64_t bytes = numel * elementSize(shape.dtype);
  for (auto& each : unchecked) look(each, {inputs[each.input].data, bytes}, true);
  std::array<const std::byte*, kMaxRanks> data;
  std::ranges::transform(inputs, data.begin(), &CodedInput::data);
  const std::span sum(to.out, bytes);
  if (to.before.at != nullptr) streamCopy(to.before.at, sum.data(), bytes);
  reduceStrict(shape.dtype, shape.op, {data.data(), inputs.size()}, numel, shape.premul,
               sum.data());
  return to.copy.at != nullptr ? copyWithChecksum(to.copy.at, sum, to.copy.how) : checksum(sum);
}

}  // namespace papilio::engine
