#include "slices/fake_device.hpp"

#include <sys/mman.h>

#include <cstring>

// What NVRTC provides.
// NOLINTBEGIN(bugprone-reserved-identifier)
#define __device__
#define __global__ inline
#define __launch_bounds__(...)
// NOLINTEND(bugprone-reserved-identifier)

namespace {

struct Coordinate {
  unsigned x;
};

thread_local Coordinate gridDim;
thread_local Coordinate blockIdx;
thread_local Coordinate threadIdx;

// One CPU thread runs the whole grid.
template <class T>
void atomicAdd(T* sum, T term) {
  *sum += term;
}

}  // namespace

#include "cuda/kernels.cu"

namespace papilio::slices::testing {

namespace {

template <class Arguments>
using Body = void (*)(const Arguments&);

template <class Arguments>
std::function<void()> launch(Body<Arguments> body, unsigned grid, const Arguments& arguments) {
  if (body == nullptr) throw std::logic_error("there is no kernel for that type");
  return [=] {
    gridDim.x = grid;
    for (blockIdx.x = 0; blockIdx.x < grid; ++blockIdx.x) {
      for (threadIdx.x = 0; threadIdx.x < cuda::kBlockThreads; ++threadIdx.x) body(arguments);
    }
  };
}

// Finds a kernel in the list of kernels.cu by the type of its arguments.
template <class Wanted>
Body<Wanted> bodyFor(DType dtype) {
  using namespace cuda;
#define PAPILIO_FIND_BODY(function, suffix, Type, Arguments) \
  if constexpr (std::is_same_v<Wanted, Arguments>) {         \
    if (dtype == DType::suffix) return &function<Type>;      \
  }
  PAPILIO_KERNELS(PAPILIO_FIND_BODY)
#undef PAPILIO_FIND_BODY
  return nullptr;
}

template <class Arguments>
std::function<void()> launch(DType dtype, unsigned grid, const Arguments& arguments) {
  return launch(bodyFor<Arguments>(dtype), grid, arguments);
}

// Only the pages that a test touches get memory.
std::shared_ptr<void> mapLazily(std::size_t bytes) {
  void* data = mmap(nullptr, bytes, PROT_READ | PROT_WRITE,
                    MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  if (data == MAP_FAILED) throw std::bad_alloc();
  madvise(data, bytes, MADV_NOHUGEPAGE);
  return {data, [bytes](void* mapped) { munmap(mapped, bytes); }};
}

std::shared_ptr<void> allocateGarbage(std::size_t bytes) {
  return {std::memset(operator new(bytes), 0x5a, bytes), [](void* data) { operator delete(data); }};
}

}  // namespace

std::unique_ptr<Stream> FakeDevice::newStream() { return std::make_unique<FakeStream>(*this); }

std::byte* FakeDevice::allocate(std::size_t bytes) {
  const std::shared_ptr<void> memory = bytes >= 1 << 20 ? mapLazily(bytes) : allocateGarbage(bytes);
  auto* data = static_cast<std::byte*>(memory.get());
  const std::lock_guard lock(mutex_);
  allocations_[data] = {bytes, memory};
  return data;
}

void FakeDevice::requireOwn(const std::byte* data, std::size_t bytes) const {
  if (bytes == 0) return;
  const std::lock_guard lock(mutex_);
  if (auto found = allocations_.upper_bound(data); found != allocations_.begin()) {
    --found;
    const bool is_inside = data + bytes <= found->first + found->second.first;
    if (is_inside && (data - found->first) % cuda::kPackBytes == 0) return;
    if (is_inside) throw std::logic_error("an access is not aligned");
  }
  throw std::logic_error("an access lies outside the device's buffers");
}

void FakeStream::enqueue(std::function<void()> work) {
  if (device_.timing == Timing::immediate) return work();
  deferred_.push_back(std::move(work));
}

bool FakeStream::runNext() {
  if (deferred_.empty()) return false;
  deferred_.front()();
  deferred_.pop_front();
  return true;
}

cuda::Packs FakeStream::packsOf(const Elements& elements, Kernel kernel) const {
  const ElementRange& range = elements.range;
  if (range.start % kAlignment != 0 || range.stop % kAlignment != 0) {
    throw std::logic_error("a range is not aligned");
  }
  device_.requireOwn(elements.data, range.size() * elementSize(elements.dtype));
  const std::uint64_t width = cuda::kPackBytes / elementSize(elements.dtype);
  const std::uint64_t skipped = device_.faulty == kernel && range.size() != 0 ? 1 : 0;
  return {range.start / width, range.size() / width - skipped};
}

void FakeStream::copy(std::byte* to, const std::byte* from, std::size_t bytes) {
  device_.requireOwn(to, bytes);
  device_.requireOwn(from, bytes);
  if (bytes != 0) enqueue([=] { std::memcpy(to, from, bytes); });
}

void FakeStream::average(std::span<const Source> sources, double times, double over,
                         std::uint64_t seed, const Elements& out) {
  const cuda::Packs packs = packsOf(out, Kernel::average);
  cuda::AverageArguments arguments{{}, {}, 0, {times, over}, packs, seed, out.data, &counters_};
  for (const Source& source : sources) {
    device_.requireOwn(source.data, packs.count * cuda::kPackBytes);
    arguments.sources[arguments.count] = source.data;
    arguments.weights[arguments.count] = source.weight;
    ++arguments.count;
  }
  if (packs.count != 0) enqueue(launch(out.dtype, device_.grid, arguments));
}

void FakeStream::contribute(const NodeSum& sum, const Elements& out) {
  const std::size_t element = elementSize(out.dtype);
  device_.requireOwn(sum.data, out.range.size() * std::max(element, sizeof(float)));
  enqueue(launch(out.dtype, device_.grid,
                 cuda::ContributeArguments{sum.data,
                                           {1, sum.weight},
                                           packsOf(out, Kernel::contribute),
                                           sum.used * element / cuda::kPackBytes,
                                           sum.seed,
                                           sum.source,
                                           out.data,
                                           &counters_}));
}

void FakeStream::checksumContribution(const Elements& contribution, std::uint64_t seed,
                                      std::uint32_t source) {
  const cuda::Packs packs = packsOf(contribution, Kernel::checksum);
  enqueue(launch(contribution.dtype, device_.grid,
                 cuda::ChecksumArguments{contribution.data, packs, seed, source, &counters_}));
}

void FakeStream::checksumResult(const Elements& result, std::uint64_t seed) {
  checksumContribution(result, seed, cuda::kResult);
}

void FakeStream::projectTerm(const Elements& term) {
  const cuda::Packs packs = packsOf(term, Kernel::project);
  enqueue(launch(term.dtype, device_.grid, cuda::ProjectArguments{term.data, packs, &counters_}));
}

Stream::Mark FakeStream::mark() {
  enqueue([this] { ++reached_; });
  return ++marks_;
}

Stream::Mark FakeStream::fetchTotals() {
  enqueue([this] {
    totals_ = {};
    for (unsigned slot = 0; slot < cuda::kCounterSlots; ++slot) {
      totals_.balance += counters_.balance[slot];
      totals_.result += counters_.result[slot];
      totals_.nonfinite = totals_.nonfinite || counters_.nonfinite[slot] != 0;
      totals_.drift += counters_.drift[slot];
      totals_.magnitude += counters_.magnitude[slot];
    }
    counters_ = {};
  });
  return mark();
}

}  // namespace papilio::slices::testing
