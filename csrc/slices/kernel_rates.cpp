#include "slices/kernel_rates.hpp"

#include <algorithm>
#include <array>
#include <functional>

#include "core/hash.hpp"
#include "slices/waiting.hpp"

namespace papilio::slices {
namespace {

// The median time of one launch. Launches are queued together, which hides their latency.
double secondsOfLaunch(Stream& stream, const std::function<void()>& launch) {
  constexpr int kQueued = 8;
  std::array<double, 5> seconds{};
  for (double& taken : seconds) {
    const auto began = Clock::now();
    for (int count = 0; count < kQueued; ++count) launch();
    const Stream::Mark end = stream.mark();
    while (stream.reached() < end) continue;  // a sleep would add to the time
    taken = std::chrono::duration<double>(Clock::now() - began).count() / kQueued;
  }
  std::ranges::sort(seconds);
  return seconds[seconds.size() / 2];
}

void addRatesFrom(const Block& input, std::byte* device_memory, Stream& stream,
                  std::vector<KernelRate>& rates) {
  const unsigned outputs = input.place == Place::device ? 1 : 0;
  const auto add = [&](std::string kernel, std::size_t bytes, const std::function<void()>& launch) {
    const double seconds = secondsOfLaunch(stream, launch);
    rates.push_back({std::move(kernel), input.place, static_cast<double>(bytes) / seconds});
  };
  const std::size_t half = input.bytes / 2;
  add("copy", (1 + outputs) * half, [&] { stream.copy(device_memory + half, input.data, half); });
  for (const DType dtype : {DType::float32, DType::bfloat16}) {
    const std::string type(name(dtype));
    for (const unsigned count : {2U, 4U, 8U}) {
      const std::uint64_t numel =
          input.bytes / (count + 1) / elementSize(dtype) / kAlignment * kAlignment;
      const std::size_t bytes = numel * elementSize(dtype);
      std::vector<Source> sources;
      sources.reserve(count);
      for (unsigned index = 0; index < count; ++index) {
        sources.push_back({input.data + index * bytes, 1.0F});
      }
      const Elements out{dtype, {0, numel}, device_memory + count * bytes};
      add("average of " + std::to_string(count) + " " + type, (count + outputs) * bytes,
          [&] { stream.average(sources, 1, count, 0, out); });
    }
    const Elements all{dtype, {0, input.bytes / elementSize(dtype)}, input.data};
    add("checksum of " + type, input.bytes, [&] { stream.checksumResult(all, 0); });
  }
}

}  // namespace

std::vector<KernelRate> measureKernels(Device& device, std::size_t bytes) {
  const Lease pinned = device.blocks().lease(bytes, Place::pinned);
  const Lease memory = device.blocks().lease(bytes, Place::device);
  if (!pinned || !memory) throw OutOfMemory("there is no memory for the buffers");
  // Zeros can be faster than data. The mask keeps the values finite in both types.
  const std::span words(reinterpret_cast<std::uint64_t*>(pinned->data), bytes / 8);
  for (std::size_t index = 0; index < words.size(); ++index) {
    words[index] = hashCombine(1, index) & 0xbfffbfffbfffbfffULL;
  }
  const auto stream = device.newStream();
  stream->copy(memory->data, pinned->data, bytes);
  std::vector<KernelRate> rates;
  addRatesFrom({memory->data, bytes, Place::device}, memory->data, *stream, rates);
  addRatesFrom({pinned->data, bytes, Place::pinned}, memory->data, *stream, rates);
  return rates;
}

}  // namespace papilio::slices
