// One pass that sums, checks its inputs and takes the checksum of the result: what the three give
// one after the other, bit for bit.
#include "engine/kernels/checked_sum.hpp"

#include <gtest/gtest.h>

#include <algorithm>
#include <array>
#include <cmath>
#include <cstring>
#include <limits>
#include <random>
#include <vector>

namespace papilio::engine {
namespace {

using Bytes = std::vector<std::byte>;

// Small integers, as elements of a floating type. float16 takes the bits of bfloat16: numbers too.
Bytes elements(DType dtype, std::uint64_t numel, unsigned seed) {
  std::mt19937 random(seed);
  const std::size_t size = elementSize(dtype);
  Bytes out(numel * size);
  for (std::uint64_t i = 0; i < numel; ++i) {
    const double wide = random() % 64;
    const auto value = static_cast<float>(wide);
    const auto* from = reinterpret_cast<const std::byte*>(&value);
    if (size == sizeof wide) from = reinterpret_cast<const std::byte*>(&wide);
    if (size == 2) from += 2;  // the upper half, little-endian
    std::memcpy(out.data() + i * size, from, size);
  }
  return out;
}

struct Job {
  DType dtype;
  std::uint64_t numel;
  std::vector<Bytes> data;
  std::vector<CodedInput> inputs;
  std::vector<Unchecked> unchecked;  // all but the first, which is this rank's own

  Job(DType type, std::uint64_t count, std::size_t ranks, float weight)
      : dtype(type), numel(count) {
    for (std::size_t k = 0; k < ranks; ++k) {
      data.push_back(elements(type, count, static_cast<unsigned>(17 * k + count)));
      inputs.push_back({data[k].data(), weight, k != 0});
      if (k != 0) unchecked.push_back({k, checksum(data[k])});
    }
  }
  std::uint32_t sum(AesWidth width, Bytes& out, bool* bad = nullptr, SumPlaces::Extra copy = {}) {
    out.assign(numel * elementSize(dtype), std::byte{0xee});
    const Factor factor{1.0, static_cast<double>(inputs.size())};
    return reduceChecked(dtype, inputs, numel, factor, unchecked, {out.data(), copy}, bad, width);
  }
};

// With each loop that this processor can run.
using CheckedSum = ::testing::TestWithParam<AesWidth>;
INSTANTIATE_TEST_SUITE_P(Widths, CheckedSum,
                         ::testing::Values(AesWidth::none, std::min(AesWidth::blocks, widestRows()),
                                           std::min(AesWidth::half_lines, widestRows()),
                                           widestRows()));

TEST_P(CheckedSum, IsTheSumAndItsChecksum) {
  for (const DType dtype : {DType::float32, DType::bfloat16, DType::float16, DType::float64}) {
    for (const std::uint64_t numel :
         {1, 31, 511, 512, 513, 1024, 4097, 16384, 29001, 65536, 65537}) {
      for (const std::size_t ranks : {1, 2, 4, 8}) {
        for (const float weight : {1.0F, 0.5F}) {
          Job job(dtype, numel, ranks, weight);
          Bytes expected(numel * elementSize(dtype)), out;
          const Factor factor{1.0, static_cast<double>(ranks)};
          reduceCoded(Codec::raw, dtype, job.inputs, numel, factor, expected.data());
          Bytes near(expected.size());
          for (std::byte* copy : {static_cast<std::byte*>(nullptr), near.data()}) {
            for (auto& each : job.unchecked) each = {each.input, each.expected};
            EXPECT_EQ(job.sum(GetParam(), out, nullptr, {copy, Store::past}), checksum(expected));
            ASSERT_EQ(out, expected) << numel << " elements of " << ranks << " ranks";
            for (const auto& each : job.unchecked) EXPECT_TRUE(each.intact);
          }
          ASSERT_EQ(near, expected);
        }
      }
    }
  }
}

TEST_P(CheckedSum, ReplacesAnInputAndSavesIt) {
  const auto at = [](Bytes& room, std::size_t behind_line) {
    return room.data() + -reinterpret_cast<std::uintptr_t>(room.data()) % 64 + behind_line;
  };
  for (const DType dtype : {DType::float32, DType::bfloat16}) {
    for (const std::uint64_t numel : {33, 65'536, 65'569}) {
      for (const std::size_t ranks : {2, 3, 9}) {
        for (int way = 0; way < 12; ++way) {
          Job job(dtype, numel, ranks, 1.0F);
          const Bytes own = job.data[0];
          Bytes expected(own.size()), block(own.size() + 128), saved(block.size());
          reduceCoded(Codec::raw, dtype, job.inputs, numel, {1, 3}, expected.data());
          const std::array how{Store::through, Store::past};
          SumPlaces to{job.data[0].data(), {}, {at(saved, way % 2 * 16), how[way / 2 % 2]}};
          if (way >= 4) to.copy = {at(block, 0), how[way / 8]};
          EXPECT_EQ(reduceChecked(dtype, job.inputs, numel, {1, 3}, job.unchecked, to, nullptr,
                                  GetParam()),
                    checksum(expected));
          ASSERT_EQ(job.data[0], expected) << numel << " elements of " << ranks << " ranks";
          ASSERT_TRUE(way < 4 || std::equal(expected.begin(), expected.end(), to.copy.at));
          ASSERT_TRUE(std::equal(own.begin(), own.end(), to.before.at));
          for (const auto& each : job.unchecked) EXPECT_TRUE(each.intact);
        }
      }
    }
  }
}

TEST_P(CheckedSum, SaysWhichInputIsDamaged) {
  constexpr std::uint64_t kNumel = 22'000;  // five checksum blocks, and not whole slices
  for (std::size_t ranks = 2; ranks <= 10; ++ranks) {
    for (std::size_t damaged = 1; damaged < ranks; ++damaged) {
      for (const std::size_t at : {0, 2047, 2048, 16'384, 40'000, 65'535, 65'536, 87'999}) {
        Job job(DType::float32, kNumel, ranks, 1.0F);
        job.data[damaged][at] ^= std::byte{1};
        Bytes out;
        job.sum(GetParam(), out);
        for (const auto& each : job.unchecked) {
          EXPECT_EQ(each.intact, each.input != damaged) << "byte " << at << " of " << ranks;
        }
      }
    }
  }
}

TEST_P(CheckedSum, KeepsTheSignOfZeros) {
  const std::vector<float> zeros(256, -0.0F);
  const auto wanted = std::as_bytes(std::span(zeros));
  for (const std::size_t ranks : {1, 2, 9}) {
    const std::vector<CodedInput> inputs(ranks, {wanted.data(), 1.0F, false});
    Bytes out(wanted.size());
    reduceChecked(DType::float32, inputs, zeros.size(), 1.0, {}, {out.data()}, nullptr, GetParam());
    EXPECT_TRUE(std::ranges::equal(out, wanted)) << ranks << " ranks";
  }
}

TEST_P(CheckedSum, SeesWhatIsNotFiniteInAnySlice) {
  for (const std::size_t at : {0, 15, 31, 600, 4096, 4097, 16'382, 16'383, 20'000, 21'999}) {
    Job job(DType::float32, 22'000, 2 + at % 2, 1.0F);
    Bytes out;
    bool bad = false;
    job.sum(GetParam(), out, &bad);
    EXPECT_FALSE(bad);
    const float nan = std::numeric_limits<float>::quiet_NaN();
    std::memcpy(job.data[1].data() + at * sizeof nan, &nan, sizeof nan);
    job.unchecked = {{1, checksum(job.data[1])}};
    job.sum(GetParam(), out, &bad);
    EXPECT_TRUE(bad) << "element " << at;
    EXPECT_TRUE(job.unchecked[0].intact);
  }
}

// Floats of all digits, and factors that round: n / k after a death, 1 / 3. Results that go past
// the caches begin on a line, as blocks do.
TEST_P(CheckedSum, RoundsAsTheFormulaSays) {
  constexpr std::size_t kNumel = 1000;
  std::mt19937 random(7);
  for (const Factor factor : {Factor{3, 3}, Factor{4, 3}, Factor{1, 3}, Factor{0.1, 7}}) {
    for (const std::size_t ranks : {1, 2, 3, 4, 5, 6, 7, 8, 9, 40}) {
      std::vector<std::vector<float>> data(ranks, std::vector<float>(kNumel));
      std::vector<CodedInput> inputs;
      std::vector<float> expected(kNumel);
      for (auto& values : data) {
        for (std::size_t i = 0; i < kNumel; ++i) {
          expected[i] += values[i] = std::normal_distribution<float>()(random);
        }
        inputs.push_back({std::as_bytes(std::span(values)).data(), 1.0F, false});
      }
      for (float& sum : expected) sum = static_cast<float>(sum * (factor.times / factor.over));
      const auto wanted = std::as_bytes(std::span(expected));
      for (const bool past : {false, true}) {
        alignas(64) std::array<std::byte, kNumel * sizeof(float)> out{}, near{};
        EXPECT_EQ(reduceChecked(DType::float32, inputs, kNumel, factor, {},
                                {out.data(), {past ? near.data() : nullptr, Store::past}}, nullptr,
                                GetParam()),
                  checksum(wanted));
        EXPECT_TRUE(std::ranges::equal(out, wanted)) << ranks << " ranks";
        EXPECT_TRUE(!past || near == out);
      }
    }
  }
}

// There a division in float32 rounds otherwise, or overflows on its way: the sum is made again.
TEST_P(CheckedSum, ScalesAndChecksWhatIsAtTheEndsOfTheRange) {
  using Limits = std::numeric_limits<float>;
  constexpr std::size_t kNumel = 1024;
  for (const Factor factor :
       {Factor{4, 3}, Factor{1, 3}, Factor{8, 7}, Factor{1, 4}, Factor{1, 6}}) {
    for (const float end : {0.0F, Limits::min(), Limits::max(), Limits::infinity()}) {
      std::vector<float> values{end}, zeros(kNumel), expected, out(kNumel);
      while (values.size() < kNumel) values.push_back(std::nextafter(values.back(), 1.0F));
      for (const float value : values) {
        expected.push_back(static_cast<float>(value * (factor.times / factor.over)));
      }
      const auto bytes = [](auto& floats) { return std::as_writable_bytes(std::span(floats)); };
      const std::vector<CodedInput> inputs{{bytes(values).data(), 1.0F, false},
                                           {bytes(zeros).data(), 1.0F, false}};
      std::vector<Unchecked> unchecked{{0, checksum(bytes(values))}, {1, ~checksum(bytes(zeros))}};
      bool bad = false;
      EXPECT_EQ(reduceChecked(DType::float32, inputs, kNumel, factor, unchecked,
                              {bytes(out).data()}, &bad, GetParam()),
                checksum(bytes(expected)));
      EXPECT_EQ(out, expected) << end;
      EXPECT_EQ(bad, std::isinf(expected[0])) << end;
      EXPECT_TRUE(unchecked[0].intact && !unchecked[1].intact) << end;
      // In place it is made again of what was saved, and without that in one go.
      const std::vector<float> given = values;
      std::vector<float> saved(kNumel);
      reduceChecked(DType::float32, inputs, kNumel, factor, {},
                    {bytes(values).data(), {bytes(out).data()}, {bytes(saved).data()}}, nullptr,
                    GetParam());
      EXPECT_TRUE(values == expected && out == expected && saved == given) << end;
      std::ranges::copy(given, values.begin());
      reduceChecked(DType::float32, inputs, kNumel, factor, {}, {bytes(values).data()}, nullptr,
                    GetParam());
      EXPECT_EQ(values, expected) << end;
    }
  }
}

TEST_P(CheckedSum, OfNothingIsNothing) {
  Job job(DType::float32, 0, 3, 1.0F);
  Bytes out;
  EXPECT_EQ(job.sum(GetParam(), out), checksum({}));
  for (const auto& each : job.unchecked) EXPECT_TRUE(each.intact);
}

}  // namespace
}  // namespace papilio::engine
