// Compares the kernels on one GPU with the CPU, and prints their bandwidth beside that of a copy as
// JSON. `make gpu-check` builds and runs it.
//
//   papilio_kernel_check GPU MEBIBYTES NVRTC_LIBRARY...
#include <algorithm>
#include <array>
#include <cstdio>
#include <functional>
#include <string>
#include <vector>

#include "core/hash.hpp"
#include "cuda/gpu.hpp"
#include "slices/self_test.hpp"
#include "slices/waiting.hpp"

namespace papilio::slices {
namespace {

// The median time of one launch. Launches are queued together, which hides their latency.
double secondsOf(Stream& stream, const std::function<void()>& launch) {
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

// Counts the bytes that the memory of `input` reads or writes, so only reads for pinned memory.
void measure(Stream& stream, const Block& input, std::byte* device_memory) {
  const bool on_device = input.place == Place::device;
  const double outputs = on_device ? 1 : 0;
  const std::size_t half = input.bytes / 2;
  const double copy = (1 + outputs) * half / secondsOf(stream, [&] {
                        stream.copy(device_memory + half, input.data, half);
                      });
  const auto print = [&](const std::string& kernel, double rate, const char* end) {
    std::printf(R"({"kernel": "%s", "memory": "%s", "bytes_per_second": %.4e, "of_copy": %.3f}%s)",
                kernel.c_str(), on_device ? "device" : "pinned", rate, rate / copy, end);
  };
  for (const DType dtype : {DType::float32, DType::bfloat16}) {
    const std::string type(name(dtype));
    for (const unsigned count : {2U, 4U, 8U}) {
      const std::uint64_t numel =
          input.bytes / (count + 1) / elementSize(dtype) / kAlignment * kAlignment;
      const std::size_t bytes = numel * elementSize(dtype);
      std::vector<Source> sources;
      for (unsigned index = 0; index < count; ++index) {
        sources.push_back({input.data + index * bytes, 1.0F});
      }
      const Elements out{dtype, {0, numel}, device_memory + count * bytes};
      const double seconds = secondsOf(stream, [&] { stream.average(sources, 1, count, 0, out); });
      print("average of " + std::to_string(count) + " " + type, (count + outputs) * bytes / seconds,
            ",\n");
    }
    const Elements all{dtype, {0, input.bytes / elementSize(dtype)}, input.data};
    print("checksum of " + type,
          input.bytes / secondsOf(stream, [&] { stream.checksumResult(all, 0); }), ",\n");
  }
  print("copy", copy, "");
}

void check(Device& device, std::size_t bytes) {
  device.attachThread();
  testKernels(device);
  const Lease pinned = device.blocks().lease(bytes, Place::pinned);
  const Lease memory = device.blocks().lease(bytes, Place::device);
  if (!pinned || !memory) throw std::runtime_error("there is no memory for the buffers");
  // Zeros can be faster than data. The mask keeps the values finite in both types.
  const std::span words(reinterpret_cast<std::uint64_t*>(pinned->data), bytes / 8);
  for (std::size_t index = 0; index < words.size(); ++index) {
    words[index] = hashCombine(1, index) & 0xbfffbfffbfffbfffULL;
  }
  const auto stream = device.newStream();
  stream->copy(memory->data, pinned->data, bytes);
  std::printf("{\"pci\": \"%s\", \"bytes\": %zu, \"kernels\": [\n", device.pciAddress().c_str(),
              bytes);
  measure(*stream, *memory, memory->data);
  std::printf(",\n");
  measure(*stream, *pinned, memory->data);
  std::printf("]}\n");
}

}  // namespace
}  // namespace papilio::slices

int main(int count, char** arguments) {
  try {
    if (count < 3) throw std::runtime_error("it takes GPU MEBIBYTES NVRTC_LIBRARY...");
    const papilio::cuda::CompilerSettings compiler{{arguments + 3, arguments + count}, ""};
    papilio::slices::check(papilio::cuda::gpu(std::stoi(arguments[1]), compiler),
                           std::stoul(arguments[2]) << 20);
  } catch (const std::exception& error) {
    std::fprintf(stderr, "papilio_kernel_check: %s\n", error.what());
    return 1;
  }
  return 0;
}
