#include "cuda/stream.hpp"

#include <algorithm>
#include <deque>
#include <vector>

#include "cuda/bodies.hpp"
#include "cuda/driver.hpp"
#include "slices/waiting.hpp"

namespace papilio::cuda {

namespace {

using slices::Elements;

// Each thread gets a full turn of its main loop. The largest grid has 2 MiB in flight.
constexpr std::uint64_t kMostBlocks = 128;

Packs packsOf(const Elements& elements) {
  const std::uint64_t width = kPackBytes / elementSize(elements.dtype);
  return {elements.range.start / width, elements.range.size() / width};
}

class CudaStream final : public slices::Stream {
 public:
  CudaStream(const Kernels& kernels, slices::Blocks& blocks)
      : kernels_(kernels),
        counters_(blocks.lease(sizeof(Counters), slices::Place::device)),
        fetched_(blocks.lease(sizeof(Counters), slices::Place::pinned)) {
    if (!counters_ || !fetched_) throw slices::OutOfMemory("there is no memory for its counters");
    int least = 0;
    int greatest = 0;
    require(driver().cuCtxGetStreamPriorityRange(&least, &greatest), "the stream priorities");
    constexpr unsigned kNonBlocking = 1;  // it does not wait for the default stream
    require(driver().cuStreamCreateWithPriority(&stream_, kNonBlocking, greatest),
            "cuStreamCreate");
    clearCounters();
    slices::drain(*this);  // the counters may go to another stream before this one is used
  }

  ~CudaStream() override {
    for (void* event : pending_) driver().cuEventDestroy_v2(event);
    for (void* event : idle_) driver().cuEventDestroy_v2(event);
    driver().cuStreamDestroy_v2(stream_);
  }

  void copy(std::byte* to, const std::byte* from, std::size_t bytes) override {
    if (bytes != 0) require(driver().cuMemcpyAsync(to, from, bytes, stream_), "a copy");
  }

  void average(std::span<const slices::Source> sources, double times, double over,
               std::uint64_t seed, const Elements& out) override {
    AverageArguments arguments{{}, {}, 0, {times, over}, packsOf(out), seed, out.data, counters()};
    for (const slices::Source& source : sources) {
      arguments.sources[arguments.count] = source.data;
      arguments.weights[arguments.count] = source.weight;
      ++arguments.count;
    }
    launch(kernels_.average, out, arguments);
  }

  void contribute(const slices::NodeSum& sum, const Elements& out) override {
    const std::uint64_t used = sum.used / (kPackBytes / elementSize(out.dtype));
    launch(kernels_.contribute, out,
           ContributeArguments{sum.data,
                               {1.0, sum.weight},
                               packsOf(out),
                               used,
                               sum.seed,
                               sum.source,
                               out.data,
                               counters()});
  }

  void checksumContribution(const Elements& contribution, std::uint64_t seed,
                            std::uint32_t source) override {
    launch(kernels_.checksum, contribution,
           ChecksumArguments{contribution.data, packsOf(contribution), seed, source, counters()});
  }

  void checksumResult(const Elements& result, std::uint64_t seed) override {
    checksumContribution(result, seed, kResult);
  }

  void projectTerm(const Elements& term) override {
    launch(kernels_.project, term, ProjectArguments{term.data, packsOf(term), counters()});
  }

  Mark mark() override {
    if (idle_.empty()) {
      constexpr unsigned kWithoutTiming = 2;
      void* created = nullptr;
      require(driver().cuEventCreate(&created, kWithoutTiming), "cuEventCreate");
      idle_.push_back(created);
    }
    require(driver().cuEventRecord(idle_.back(), stream_), "cuEventRecord");
    pending_.push_back(idle_.back());
    idle_.pop_back();
    return reached_ + pending_.size();
  }

  Mark reached() override {
    constexpr int kNotReady = 600;
    while (!pending_.empty()) {
      const int state = driver().cuEventQuery(pending_.front());
      if (state == kNotReady) break;
      require(state, "a kernel or a copy");
      idle_.push_back(pending_.front());
      pending_.pop_front();
      ++reached_;
    }
    return reached_;
  }

  Mark fetchTotals() override {
    copy(fetched_->data, counters_->data, sizeof(Counters));
    clearCounters();
    return mark();
  }

  slices::Totals totals() const override {
    const auto& slots = *reinterpret_cast<const Counters*>(fetched_->data);
    slices::Totals totals;
    for (unsigned slot = 0; slot < kCounterSlots; ++slot) {
      totals.balance += slots.balance[slot];
      totals.result += slots.result[slot];
      totals.nonfinite = totals.nonfinite || slots.nonfinite[slot] != 0;
      totals.drift += slots.drift[slot];
      totals.magnitude += slots.magnitude[slot];
    }
    return totals;
  }

 private:
  Counters* counters() const { return reinterpret_cast<Counters*>(counters_->data); }

  void clearCounters() {
    require(driver().cuMemsetD8Async(counters_->data, 0, sizeof(Counters), stream_), "cuMemset");
  }

  template <class Arguments>
  void launch(const std::map<DType, void*>& kernel, const Elements& elements, Arguments arguments) {
    const std::uint64_t packs = packsOf(elements).count;
    if (packs == 0) return;
    const auto blocks = static_cast<unsigned>(
        std::clamp<std::uint64_t>(packs / (kLoadsInFlight * kBlockThreads), 1, kMostBlocks));
    void* parameter = &arguments;
    require(driver().cuLaunchKernel(kernel.at(elements.dtype), blocks, 1, 1, kBlockThreads, 1, 1, 0,
                                    stream_, &parameter, nullptr),
            "the launch of a kernel");
  }

  const Kernels& kernels_;
  const slices::Lease counters_;
  const slices::Lease fetched_;
  void* stream_ = nullptr;
  std::deque<void*> pending_;  // the events of the marks after `reached_`
  std::vector<void*> idle_;
  Mark reached_ = 0;
};

}  // namespace

Kernels loadKernels(const std::string& image) {
  void* module = nullptr;
  require(driver().cuModuleLoadData(&module, image.c_str()), "loading the kernels");
  const auto find = [&](const std::string& function, std::initializer_list<DType> dtypes) {
    std::map<DType, void*> found;
    for (const DType dtype : dtypes) {
      const std::string symbol = "papilio_" + function + "_" + std::string(name(dtype));
      require(driver().cuModuleGetFunction(&found[dtype], module, symbol.c_str()), symbol.c_str());
    }
    return found;
  };
  using enum DType;
  return {find("average", {float16, bfloat16, float32, float64}),
          find("checksum", {float16, bfloat16, float32, float64}),
          find("contribute", {float16, bfloat16, float32, float64}),
          find("project", {float32, float64})};
}

std::unique_ptr<slices::Stream> makeStream(const Kernels& kernels, slices::Blocks& blocks) {
  return std::make_unique<CudaStream>(kernels, blocks);
}

}  // namespace papilio::cuda
