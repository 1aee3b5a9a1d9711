#include "engine/checked_sum.hpp"

#include <algorithm>
#include <array>
#include <memory_resource>
#include <vector>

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

bool goesByRows(DType dtype, std::span<const CodedInput> inputs, const std::byte* past) {
  return dtype == DType::float32 && !inputs.empty() &&
         reinterpret_cast<std::uintptr_t>(past) % 64 == 0 &&
         std::ranges::all_of(inputs, [](const auto& input) { return input.weight == 1; });
}

}  // namespace

std::uint32_t reduceChecked(DType dtype, std::span<const CodedInput> inputs, std::uint64_t numel,
                            Factor factor, std::span<Unchecked> unchecked, std::byte* out,
                            std::byte* near, bool* bad, RowWidth width) {
  std::array<std::byte, 2048> room;
  std::pmr::monotonic_buffer_resource memory(room.data(), room.size());
  RunningChecksum result;
  const std::uint64_t bytes = numel * elementSize(dtype);
  std::uint64_t done = 0;
  if (width != RowWidth::none && goesByRows(dtype, inputs, near != nullptr ? out : nullptr)) {
    std::pmr::vector<RowInput> rows(&memory);
    rows.reserve(inputs.size());
    for (const auto& input : inputs) rows.push_back({input.data, nullptr});
    for (auto& each : unchecked) rows[each.input].seen = &each.seen;
    done = bytes / RunningChecksum::kStep * RunningChecksum::kStep;
    if (sumCheckedRows(width, rows, done, factor, result, out, near) && bad != nullptr) *bad = true;
    out += done;
    if (near != nullptr) near += done;
  }
  std::pmr::vector<ReduceInput> slice(&memory);
  slice.reserve(inputs.size());
  for (const auto& input : inputs) slice.push_back({input.data + done, input.weight});
  for (std::uint64_t left = bytes - done;;) {
    const std::uint64_t size = std::min(kSlice, left);
    left -= size;
    for (auto& each : unchecked) look(each, {slice[each.input].data, size}, left == 0);
    std::byte* to = near != nullptr ? near : out;
    bool found = false;
    reduceWeighted(dtype, slice, size / elementSize(dtype), factor, to,
                   bad != nullptr ? &found : nullptr, left);
    if (found) *bad = true;
    const std::span<const std::byte> sum(to, size);
    if (near != nullptr) {
      if (left == 0) return result.copyEnd(out, sum, Store::past);
      result.copy(out, sum, Store::past);
      near += size;
    } else {
      if (left == 0) return result.end(sum);
      result.add(sum);
    }
    for (auto& input : slice) input.data += size;
    out += size;
  }
}

}  // namespace papilio::engine
