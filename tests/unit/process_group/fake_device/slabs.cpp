#include "process_group/fake_device/slabs.hpp"

#include <sys/mman.h>

#include <algorithm>
#include <atomic>
#include <cstring>
#include <stdexcept>
#include <string>
#include <utility>
#include <vector>

#include "cuda/bodies.hpp"
#include "cuda/dispatch.hpp"
#include "process_group/fake_device/streams.hpp"

namespace fake {
namespace {

using namespace papilio;

std::int64_t streamOf(device::Stream stream) { return reinterpret_cast<std::intptr_t>(stream); }

class FakeEvent final : public device::Event {
 public:
  void record(device::Stream stream) override {
    Device::instance().record(event_, streamOf(stream));
  }
  bool done() override { return Device::instance().query(event_); }

 private:
  std::shared_ptr<fake::Event> event_ = std::make_shared<fake::Event>();
};

std::atomic<int> averages_launched{0};
std::atomic<int> selected{-1};
constexpr int kProgramsDevice = 99;  // stands for the device that a thread had before

class Slabs final : public device::DeviceMemory {
 public:
  device::Kind kind() const override { return device::Kind::host; }
  // Whoever selects a device here drives papilio's engine, under a lock of that:
  // what one such thread has seen, the next one knows.
  int exchangeCurrent(int index) override {
    const bool drives = index != kProgramsDevice;
    if (drives) selected = index;
    return std::exchange(Device::drives(), drives) ? selected.load() : kProgramsDevice;
  }
  device::Stream newStream() override {
    return reinterpret_cast<void*>(static_cast<std::intptr_t>(Device::instance().newStream()));
  }
  std::byte* allocate(std::uint64_t bytes) override {
    void* data = mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    if (data == MAP_FAILED) throw std::runtime_error("the fake device has no memory left");
    Device::instance().adopt(static_cast<std::byte*>(data), bytes);
    return static_cast<std::byte*>(data);
  }

  std::shared_ptr<unsigned> newFlag() override { return std::make_shared<unsigned>(0); }
  std::unique_ptr<device::Event> newEvent() override { return std::make_unique<FakeEvent>(); }

  void average(DType dtype, std::span<const device::Input> inputs, double times, double over,
               std::uint64_t numel, std::byte* out, device::Stream stream) override {
    ++averages_launched;
    const auto bytes = numel * elementSize(dtype);
    cuda::Members members{};
    std::vector<Device::Touch> uses{{out, bytes, true}};
    for (const auto& input : inputs) {
      members.data[members.count] = input.data;
      members.weight[members.count++] = input.weight;
      uses.push_back({input.data, bytes, false});
    }
    const bool wide = cuda::aligned(out) &&
                      std::all_of(inputs.begin(), inputs.end(),
                                  [](const auto& input) { return cuda::aligned(input.data); });
    const cuda::Scale scale(times, over);
    Device::instance().enqueue(streamOf(stream), "an average", std::move(uses), [=] {
      cuda::forFloating(dtype, 0, [&](auto element) {
        cuda::averageElements<decltype(element)>(members, scale, numel, wide, out, 0, 1);
        return 0;
      });
    });
  }

  void scan(DType dtype, const std::byte* data, std::uint64_t numel, unsigned* flag,
            device::Stream stream) override {
    Device::instance().enqueue(
        streamOf(stream), "a scan", {{data, numel * elementSize(dtype), false}}, [=] {
          *flag = cuda::forFloating(dtype, false, [&](auto element) {
            return cuda::nonFiniteElements<decltype(element)>(data, numel, false, 0, 1);
          });
        });
  }

  void zero(std::byte* to, std::uint64_t bytes, device::Stream stream) override {
    Device::instance().enqueue(streamOf(stream), "zeros of the lane", {{to, bytes, true}},
                               [=] { std::memset(to, 0, bytes); });
  }
};

}  // namespace

int averagingDevice() { return selected; }
int averages() { return averages_launched; }

device::DeviceMemory& deviceMemory() {
  static auto* memory = new Slabs;
  return *memory;
}

}  // namespace fake
