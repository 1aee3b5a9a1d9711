// The source of the kernels against the CPU's arithmetic. Any NaN equals any other, because its
// payload depends on the processor and on the order of the operands.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <bit>
#include <cmath>
#include <set>

#include "engine/kernels/half.hpp"
#include "engine/kernels/kernels.hpp"
#include "slices/self_test.hpp"
#include "slices/workload.hpp"

namespace papilio::slices::testing {
namespace {

using engine::testing::firstDifference;
using engine::testing::loadFloating;
using engine::testing::randomFloating;
using engine::testing::storeFloating;

constexpr unsigned kGrids[] = {1, 2, 5};
constexpr std::uint64_t kSeed = 11;

// One stream that runs its work at once.
class Bench {
 public:
  explicit Bench(unsigned grid = 1) : device_(Timing::immediate, grid), stream(device_) {}

  // The copy lies between two margins.
  Elements upload(DType dtype, const Bytes& values, std::uint64_t start = 0) {
    std::byte* data = device_.allocate(values.size() + 2 * kMargin) + kMargin;
    std::fill_n(data - kMargin, values.size() + 2 * kMargin, kUntouched);
    std::ranges::copy(values, data);
    return {dtype, {start, start + values.size() / elementSize(dtype)}, data};
  }

  static bool hasIntactMargins(const Elements& elements) {
    const std::byte* end = elements.data + elements.range.size() * elementSize(elements.dtype);
    return std::count(elements.data - kMargin, elements.data, kUntouched) == kMargin &&
           std::count(end, end + kMargin, kUntouched) == kMargin;
  }

  Totals totals() {
    stream.fetchTotals();
    return stream.totals();
  }

  Totals inspect(const Elements& result, std::uint64_t seed = kSeed) {
    stream.checksumResult(result, seed);
    return totals();
  }

 private:
  static constexpr std::ptrdiff_t kMargin = 64;
  static constexpr std::byte kUntouched{0xee};
  FakeDevice device_;

 public:
  FakeStream stream;
};

Elements partOf(const Elements& whole, const ElementRange& range) {
  return {whole.dtype, range,
          whole.data + (range.start - whole.range.start) * elementSize(whole.dtype)};
}

// Averages into a separate buffer, and then into the last source.
void checkAverage(DType dtype, std::uint64_t numel, unsigned count, unsigned grid,
                  std::mt19937_64& random) {
  constexpr float kWeights[] = {1.0F, 1.0F, 0.0F, 0.25F, 3.0F, 1.0F / 3.0F, 1e-3F, 1e4F};
  const engine::Factor factors[] = {{1, 1}, {3, 3}, {1, 3}, {8, 7}, {2.5, 1}, {1e-6, 0.7}};
  const engine::Factor factor = factors[random() % std::size(factors)];
  const bool has_specials = count < 10 && random() % 2 == 0;
  Bench bench(grid);
  std::vector<Source> sources;
  std::vector<engine::ReduceInput> inputs;
  Elements last{dtype, {}, nullptr};
  for (unsigned source = 0; source < count; ++source) {
    const auto seed = static_cast<unsigned>(random());
    last = bench.upload(dtype, randomFloating(dtype, numel, seed, has_specials), kAlignment);
    sources.push_back({last.data, kWeights[random() % std::size(kWeights)]});
    inputs.push_back({last.data, sources.back().weight});
    bench.stream.checksumContribution(last, kSeed, source);
  }
  Bytes expected(numel * elementSize(dtype));
  engine::reduceWeighted(dtype, inputs, numel, factor, expected.data());
  const Elements separate = bench.upload(dtype, Bytes(expected.size()), kAlignment);
  bench.stream.average(sources, factor.times, factor.over, kSeed, separate);
  EXPECT_EQ(bench.totals().balance, 0U);
  bench.stream.average(sources, factor.times, factor.over, kSeed, last);
  for (const Elements& out : {separate, last}) {
    EXPECT_EQ(firstDifference(dtype, out.data, expected.data(), numel), numel)
        << name(dtype) << ", " << count << " sources, " << grid << " blocks";
    EXPECT_TRUE(Bench::hasIntactMargins(out));
  }
}

TEST(Kernels, AnAverageHasTheBitsOfTheCpu) {
  std::mt19937_64 random(7);  // NOLINT(bugprone-random-generator-seed)
  for (const DType dtype : kFloatingTypes) {
    for (const unsigned grid : kGrids) {
      for (unsigned count = 1; count <= 9; ++count) {
        checkAverage(dtype, (random() % 20 + 1) * kAlignment, count, grid, random);
      }
      checkAverage(dtype, 201 * kAlignment, 3, grid, random);  // several packs for each thread
    }
    checkAverage(dtype, 2 * kAlignment, kMaxRanks, 1, random);
  }
}

TEST(Kernels, AnAverageOfNegativeZerosIsNegative) {
  for (const DType dtype : kFloatingTypes) {
    Bytes values(kAlignment * elementSize(dtype));
    storeFloating(dtype, values.data(), 0, -0.0);
    Bench bench;
    const Elements zeros = bench.upload(dtype, values);
    const Source sources[] = {{zeros.data, 1}, {zeros.data, 3}};
    bench.stream.average(sources, 1, 4, kSeed, zeros);
    EXPECT_TRUE(std::signbit(loadFloating(dtype, zeros.data, 0))) << name(dtype);
    EXPECT_FALSE(std::signbit(loadFloating(dtype, zeros.data, 1))) << name(dtype);
  }
}

TEST(Kernels, EveryHalfIsLoadedAsOnTheCpu) {
  const auto bitsOf = [](float value) { return std::bit_cast<std::uint32_t>(value); };
  for (std::uint32_t bits = 0; bits < 0x10000; ++bits) {
    const auto pattern = static_cast<std::uint16_t>(bits);
    ASSERT_EQ(bitsOf(cuda::Element<cuda::Float16>::load({pattern})),
              bitsOf(engine::toFloat(engine::Float16{pattern})));
    ASSERT_EQ(bitsOf(cuda::Element<cuda::BFloat16>::load({pattern})),
              bitsOf(engine::toFloat(engine::BFloat16{pattern})));
  }
}

// Covers every exponent and sign, every bit that decides the rounding, and the bits around it.
TEST(Kernels, FloatsAreRoundedToHalvesAsOnTheCpu) {
  for (std::uint32_t high = 0; high < 0x10000; ++high) {
    for (const std::uint32_t low : {0x0U, 0x1U, 0x7fffU, 0x8000U, 0x8001U, 0xf000U, 0xffffU}) {
      for (const std::uint32_t bits : {(high << 16) | low, (high << 16) | (low >> 3)}) {
        const auto value = std::bit_cast<float>(bits);
        engine::Float16 half;
        engine::BFloat16 brain;
        engine::fromFloat(value, half);
        engine::fromFloat(value, brain);
        ASSERT_EQ(cuda::Element<cuda::Float16>::store(value).bits, half.bits) << value;
        ASSERT_EQ(cuda::Element<cuda::BFloat16>::store(value).bits, brain.bits) << value;
      }
    }
  }
}

// The sizes give the threads full turns of their main loops, and a rest.
TEST(Kernels, AContributionIsRoundedAndHasTheChecksumOfItsUsedPart) {
  constexpr std::uint64_t kNumel = 301 * kAlignment;
  constexpr std::uint64_t kUsed = 290 * kAlignment;
  for (const DType dtype : kFloatingTypes) {
    const DType wide = dtype == DType::float64 ? dtype : DType::float32;
    const Bytes sums = randomFloating(wide, kNumel, 5, true);
    for (const unsigned grid : kGrids) {
      const double weight = grid;
      Bytes expected(kNumel * elementSize(dtype));
      Bench bench(grid);
      const Elements out = bench.upload(dtype, expected, kAlignment);
      bench.stream.contribute({bench.upload(wide, sums).data, weight, kUsed, kSeed, 3}, out);
      for (std::uint64_t index = 0; index < kNumel; ++index) {
        storeFloating(dtype, expected.data(), index,
                      loadFloating(wide, sums.data(), index) / (dtype == wide ? 1 : weight));
      }
      EXPECT_EQ(firstDifference(dtype, out.data, expected.data(), kNumel), kNumel) << name(dtype);
      EXPECT_TRUE(Bench::hasIntactMargins(out));
      const std::uint64_t checksum = bench.totals().balance;
      bench.stream.checksumContribution(partOf(out, {kAlignment, kAlignment + kUsed}), kSeed, 3);
      EXPECT_EQ(bench.totals().balance, checksum) << name(dtype);
    }
  }
}

TEST(Kernels, AChecksumDependsOnNeitherTheGridNorTheDivisionOfItsRange) {
  constexpr std::uint64_t kNumel = 101 * kAlignment;
  for (const DType dtype : kFloatingTypes) {
    const Bytes values = randomFloating(dtype, kNumel, 3);
    Bench reference;
    const std::uint64_t checksum = reference.inspect(reference.upload(dtype, values)).result;
    for (const unsigned grid : kGrids) {
      Bench bench(grid);
      const Elements whole = bench.upload(dtype, values);
      bench.stream.checksumResult(partOf(whole, {grid * kAlignment, kNumel}), kSeed);
      EXPECT_EQ(bench.inspect(partOf(whole, {0, grid * kAlignment})).result, checksum);
    }
  }
}

TEST(Kernels, AChecksumCoversEveryBitTheSeedThePositionAndTheSource) {
  for (const DType dtype : kFloatingTypes) {
    const Bytes zeros(kAlignment * elementSize(dtype));
    Bench bench;
    const Elements values = bench.upload(dtype, zeros);
    std::set<std::uint64_t> checksums{bench.inspect(values).result,
                                      bench.inspect(values, kSeed + 1).result,
                                      bench.inspect(bench.upload(dtype, zeros, kAlignment)).result};
    for (const std::uint32_t source : {0U, 1U}) {
      bench.stream.checksumContribution(values, kSeed, source);
      checksums.insert(bench.totals().balance);
    }
    for (std::size_t bit = 0; bit < 8 * zeros.size(); ++bit) {
      values.data[bit / 8] = std::byte{1} << bit % 8;
      checksums.insert(bench.inspect(values).result);
      values.data[bit / 8] = std::byte{0};
    }
    EXPECT_EQ(checksums.size(), 5 + 8 * zeros.size()) << name(dtype);
  }
}

TEST(Kernels, OneNonfiniteElementIsFoundWhereverItIs) {
  for (const DType dtype : kFloatingTypes) {
    Bytes finite = randomFloating(dtype, 2 * kAlignment, 3);
    const double largest = dtype == DType::float16 ? 65504 : 3.3e38;
    storeFloating(dtype, finite.data(), 1, dtype == DType::float64 ? 1.7e308 : largest);
    Bench bench;
    EXPECT_FALSE(bench.inspect(bench.upload(dtype, finite)).nonfinite);
    for (const double bad : {std::nan(""), HUGE_VAL, -HUGE_VAL}) {
      for (std::uint64_t index = 0; index <= kAlignment; ++index) {
        const Elements values = bench.upload(dtype, finite);
        storeFloating(dtype, values.data, index, bad);
        ASSERT_EQ(bench.inspect(partOf(values, {0, kAlignment})).nonfinite, index < kAlignment)
            << name(dtype) << ", element " << index;
      }
    }
  }
}

TEST(Kernels, AProjectionIsLinearAndDependsOnPositions) {
  constexpr std::uint64_t kNumel = 101 * kAlignment;
  for (const DType dtype : {DType::float32, DType::float64}) {
    Bytes term(kNumel * elementSize(dtype));
    Bytes sum = term;
    double magnitude = 0;
    for (std::uint64_t index = 0; index < kNumel; ++index) {
      const double value = static_cast<double>(index % 1021) - 500;
      storeFloating(dtype, term.data(), index, value);
      storeFloating(dtype, sum.data(), index, 2 * value);
      magnitude += 2 * std::abs(value);
    }
    for (const unsigned grid : kGrids) {
      for (const std::uint64_t shift : {std::uint64_t{0}, kAlignment}) {
        Bench bench(grid);
        bench.stream.projectTerm(bench.upload(dtype, term));
        bench.stream.projectTerm(bench.upload(dtype, term));
        const Elements out = bench.upload(dtype, sum, shift);
        bench.stream.contribute({bench.upload(dtype, sum).data, 1, kNumel, kSeed, 0}, out);
        const Totals totals = bench.totals();
        EXPECT_EQ(totals.drift == 0, shift == 0);
        EXPECT_EQ(totals.magnitude, magnitude);
      }
    }
  }
}

TEST(KernelSelfTest, PassesWithCorrectKernels) {
  FakeDevice device(Timing::immediate, 3);
  EXPECT_NO_THROW(testKernels(device));
}

TEST(KernelSelfTest, NamesAWrongKernel) {
  for (const auto& [kernel, problem] : {std::pair{Kernel::average, "an average in float16"},
                                        {Kernel::contribute, "a contribution in float16"},
                                        {Kernel::checksum, "a checksum in float16"},
                                        {Kernel::project, "a projection in float16"}}) {
    FakeDevice device;
    device.faulty = kernel;
    EXPECT_THAT([&] { testKernels(device); },
                ::testing::ThrowsMessage<std::runtime_error>(::testing::HasSubstr(problem)));
  }
}

}  // namespace
}  // namespace papilio::slices::testing
