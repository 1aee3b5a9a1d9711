#include "cuda/gpu.hpp"

#include <algorithm>
#include <array>
#include <cctype>
#include <map>
#include <mutex>

#include "cuda/driver.hpp"
#include "cuda/stream.hpp"

namespace papilio::cuda {

namespace {

class Gpu final : public slices::Device {
 public:
  Gpu(int index, const CompilerSettings& settings) {
    require(driver().cuInit(0), "cuInit");
    require(driver().cuDeviceGet(&device_, index), "cuDeviceGet");
    require(driver().cuDevicePrimaryCtxRetain(&context_, device_), "cuDevicePrimaryCtxRetain");
    attachThread();
    constexpr int kMajor = 75;  // CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR
    constexpr int kMinor = 76;
    kernels_ = loadKernels(kernelImage(10 * attribute(kMajor) + attribute(kMinor), settings));
  }

  void attachThread() override {
    require(driver().cuCtxSetCurrent(context_), "cuCtxSetCurrent");
    // Otherwise this thread's calls would break a graph that the program is capturing.
    int relaxed = 2;  // CU_STREAM_CAPTURE_MODE_RELAXED
    require(driver().cuThreadExchangeStreamCaptureMode(&relaxed), "setting the capture mode");
  }

  std::unique_ptr<slices::Stream> newStream() override { return makeStream(kernels_, blocks_); }
  slices::Blocks& blocks() override { return blocks_; }

  std::string pciAddress() const override {
    std::array<char, 32> text{};
    require(driver().cuDeviceGetPCIBusId(text.data(), text.size() - 1, device_), "the PCI address");
    std::string address = text.data();
    for (char& letter : address) letter = static_cast<char>(std::tolower(letter));  // as in sysfs
    return address;
  }

 private:
  int attribute(int name) const {
    int value = 0;
    require(driver().cuDeviceGetAttribute(&value, name, device_), "cuDeviceGetAttribute");
    return value;
  }

  // torch's allocator is not used, because a network card cannot register its growing segments.
  static std::byte* allocate(std::size_t bytes, slices::Place place) {
    constexpr unsigned kMappedForAllContexts = 3;  // CU_MEMHOSTALLOC_PORTABLE | _DEVICEMAP
    void* data = nullptr;
    const int result = place == slices::Place::device
                           ? driver().cuMemAlloc_v2(&data, bytes)
                           : driver().cuMemHostAlloc(&data, bytes, kMappedForAllContexts);
    return result == 0 ? static_cast<std::byte*>(data) : nullptr;
  }

  int device_ = 0;
  void* context_ = nullptr;
  Kernels kernels_;
  slices::Blocks blocks_{&allocate};
};

}  // namespace

slices::Device& gpu(int index, const CompilerSettings& settings) {
  static std::mutex mutex;
  static auto* gpus = new std::map<int, Gpu>;
  const std::lock_guard lock(mutex);
  return gpus->try_emplace(index, index, settings).first->second;
}

}  // namespace papilio::cuda
