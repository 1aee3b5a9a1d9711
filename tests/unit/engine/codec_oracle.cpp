#include "engine/codec_oracle.hpp"

#include <algorithm>
#include <cmath>
#include <cstring>
#include <random>
#include <set>
#include <utility>
#include <vector>

namespace papilio::engine::testing {

namespace {

void put(Bytes& out, std::uint64_t at, float value) { std::memcpy(&out[at], &value, sizeof value); }

float scaleAt(const std::byte* in, std::uint64_t block) {
  float out;
  std::memcpy(&out, in + block * sizeof out, sizeof out);
  return out;
}

double int4At(const std::byte* values, std::uint64_t i) {
  const int both = std::to_integer<int>(values[i / 2]);
  const int code = i % 2 == 0 ? both % 16 : both / 16;
  if (code == 8) return std::nan("");
  return code < 8 ? code : code - 16;
}

double largestOf(DType dtype, const std::byte* in, std::uint64_t first, std::uint64_t last) {
  double largest = 0;
  for (std::uint64_t i = first; i < last; ++i) {
    const double value = std::abs(loadFloating(dtype, in, i));
    if (std::isfinite(value)) largest = std::max(largest, value);
  }
  return largest;
}

// `value` cut or rounded to so many significant bits.
double toBits(double value, int bits, double (*rounding)(double)) {
  if (value == 0) return 0;
  int exponent;
  const double mantissa = std::frexp(value, &exponent);
  return std::ldexp(rounding(std::ldexp(mantissa, bits)), exponent - bits);
}

double scaleFor(Codec codec, double largest) {
  const double least = std::ldexp(1.0, -126);
  if (codec == Codec::int8 || codec == Codec::int4) {
    const auto exact =
        static_cast<double>(static_cast<float>(largest / (codec == Codec::int8 ? 127 : 7)));
    return std::max(least, toBits(exact, 17, [](double x) { return std::floor(x); }));
  }
  if (largest == 0) return least;
  const double rounded = toBits(largest, 11, [](double x) { return std::nearbyint(x); });
  return std::max(least, std::ldexp(1.0, std::ilogb(rounded) - 14));
}

double cutToBfloat16(double magnitude) {
  const double step = std::ldexp(1.0, std::max(std::ilogb(std::max(magnitude, 1e-60)), -126) - 7);
  return std::floor(magnitude / step) * step;
}

double flooredMean(const std::vector<double>& values) {
  double sum = 0;
  for (const double value : values) sum += value;
  return values.empty() ? 0 : std::floor(sum / static_cast<double>(values.size()));
}

// The low and the high level of int2, by the rules of engine/kernels/two_bits.hpp.
std::pair<double, double> levelsFor(std::vector<double> sizes) {
  const std::set<double> different(sizes.begin(), sizes.end());
  const double least = *different.begin();
  const double most = *different.rbegin();
  if (different.size() <= 2) return {least, most};
  const double unit = std::ldexp(1.0, std::max(std::ilogb(most), -126) - 21);
  for (double& size : sizes) size = std::floor(size / unit);
  double cap = least == 0 ? 0 : HUGE_VAL;
  for (auto group = sizes.begin(); sizes.end() - group >= 8; group += 8) {
    cap = std::min(cap, flooredMean({group, group + 8}));
  }
  std::pair<double, double> best;
  double least_error = HUGE_VAL;
  for (const double share : {2, 4, 8, 16}) {
    std::vector<double> below;
    std::vector<double> above;
    for (const double size : sizes) (size > most / unit / share ? above : below).push_back(size);
    const double low = std::min(cap, flooredMean(below));
    const double high = flooredMean(above);
    double error = 0;  // exact, because it is an integer below 2^52
    for (const double size : below) error += (size - low) * (size - low);
    for (const double size : above) error += (size - high) * (size - high);
    if (error >= least_error) continue;
    least_error = error;
    best = {cutToBfloat16(static_cast<float>(low * unit)),
            cutToBfloat16(static_cast<float>(high * unit))};
  }
  return best;
}

void encodeInt2(DType dtype, const std::byte* in, std::uint64_t numel, Bytes& out) {
  for (std::uint64_t block = 0; block < blocksOf(numel); ++block) {
    const std::uint64_t first = block * kCodecBlock;
    std::vector<double> sizes;
    bool has_nan = false;
    for (std::uint64_t i = first; i < std::min(first + kCodecBlock, numel); ++i) {
      const double value = loadFloating(dtype, in, i);
      has_nan = has_nan || !std::isfinite(value);
      sizes.push_back(std::isfinite(value) ? cutToBfloat16(std::abs(value)) : 0);
    }
    const auto [low, high] = levelsFor(sizes);
    storeFloating(DType::bfloat16, out.data(), 2 * block, has_nan ? -low : low);
    storeFloating(DType::bfloat16, out.data(), 2 * block + 1, high);
    for (std::uint64_t i = first; i < first + sizes.size(); ++i) {
      const double value = loadFloating(dtype, in, i);
      const double size = sizes[i - first];
      int code = (std::signbit(value) ? 1 : 0) + (size > (low + high) / 2 ? 2 : 0);
      if (has_nan && code < 2) code = std::isfinite(value) ? 0 : 1;
      out[scaleBytes(numel) + i / 4] |= static_cast<std::byte>(code << (i % 4 * 2));
    }
  }
}

double int2At(const std::byte* in, std::uint64_t numel, std::uint64_t i) {
  const int code = (std::to_integer<int>(in[scaleBytes(numel) + i / 4]) >> (i % 4 * 2)) % 4;
  const std::uint64_t low = i / kCodecBlock * 2;
  if (code == 1 && std::to_integer<int>(in[2 * low + 1]) >= 128) return std::nan("");
  const double size = std::abs(loadFloating(DType::bfloat16, in, code < 2 ? low : low + 1));
  return code % 2 == 0 ? size : -size;
}

}  // namespace

Bytes encoded(Codec codec, DType dtype, const std::byte* in, std::uint64_t numel) {
  const auto size = elementSize(dtype);
  Bytes out(payloadBytes(codec, size, numel));
  const Codec form = codecFor(codec, size, numel);
  if (form == Codec::raw) {
    std::copy_n(in, out.size(), out.data());
    return out;
  }
  if (form == Codec::int2) {
    encodeInt2(dtype, in, numel, out);
    return out;
  }
  std::byte* values = out.data() + (form == Codec::bf16 ? 0 : scaleBytes(numel));
  float scale = 1;
  for (std::uint64_t i = 0; i < numel; ++i) {
    if (form != Codec::bf16 && i % kCodecBlock == 0) {
      const auto last = std::min(i + kCodecBlock, numel);
      scale = static_cast<float>(scaleFor(form, largestOf(dtype, in, i, last)));
      put(out, i / kCodecBlock * sizeof(float), scale);
    }
    const auto value = static_cast<float>(loadFloating(dtype, in, i));
    const float scaled = value * (1.0F / scale);
    if (form == Codec::bf16) storeFloating(DType::bfloat16, values, i, value);
    if (form == Codec::fp16) storeFloating(DType::float16, values, i, scaled);
    if (form == Codec::int8) {
      values[i] = static_cast<std::byte>(
          std::isfinite(value) ? static_cast<int>(std::nearbyint(scaled)) : -128);
    }
    if (form == Codec::int4) {
      const int code = std::isfinite(value) ? static_cast<int>(std::nearbyint(scaled)) : -8;
      values[i / 2] |= static_cast<std::byte>((code + 16) % 16 * (i % 2 == 0 ? 1 : 16));
    }
  }
  return out;
}

Bytes decoded(Codec codec, DType dtype, const std::byte* in, std::uint64_t numel, DType as) {
  const Codec form = codecFor(codec, elementSize(dtype), numel);
  Bytes out(numel * elementSize(as));
  const std::byte* values =
      in + (form == Codec::raw || form == Codec::bf16 ? 0 : scaleBytes(numel));
  for (std::uint64_t i = 0; i < numel; ++i) {
    double value = 0;
    if (form == Codec::raw) value = loadFloating(dtype, in, i);
    if (form == Codec::bf16) value = loadFloating(DType::bfloat16, values, i);
    if (form == Codec::fp16) {
      value = loadFloating(DType::float16, values, i) *
              static_cast<double>(scaleAt(in, i / kCodecBlock));
    }
    if (form == Codec::int8) {
      const auto code = static_cast<std::int8_t>(values[i]);
      value =
          code == -128 ? std::nan("") : code * static_cast<double>(scaleAt(in, i / kCodecBlock));
    }
    if (form == Codec::int4)
      value = int4At(values, i) * static_cast<double>(scaleAt(in, i / kCodecBlock));
    if (form == Codec::int2) value = int2At(in, numel, i);
    storeFloating(as, out.data(), i, value);
  }
  return out;
}

double halfStep(Codec codec, double value, double largest) {
  const double size = std::abs(value);
  switch (codec) {
    case Codec::raw: return 0;
    case Codec::bf16: return std::max(std::ldexp(size, -8), std::ldexp(1.0, -134));
    case Codec::fp16:
      return std::max({std::ldexp(size, -11), std::ldexp(largest, -39), std::ldexp(1.0, -149)});
    // Half a step, what the scale was cut by, and two roundings on the way to the code.
    case Codec::int8: return std::max(largest / 254 * 1.0002, std::ldexp(1.0, -127));
    case Codec::int4: return std::max(largest / 14 * 1.0002, std::ldexp(1.0, -127));
    case Codec::int2: return largest;
  }
  return 0;
}

Bytes randomMagnitudes(DType dtype, std::uint64_t numel, unsigned seed) {
  std::mt19937_64 random(seed);
  std::normal_distribution<double> normal;
  const int lowest = dtype == DType::float16 ? -26 : -150;
  const int highest = dtype == DType::float16 ? 14 : 125;
  Bytes out(numel * elementSize(dtype));
  int exponent = 0;
  for (std::uint64_t i = 0; i < numel; ++i) {
    if (i % kCodecBlock == 0) {
      exponent = lowest + static_cast<int>(random() % static_cast<unsigned>(highest - lowest));
    }
    const int below = random() % 3 == 0 ? static_cast<int>(random() % 30) : 0;
    storeFloating(dtype, out.data(), i, std::ldexp(normal(random), exponent - below));
  }
  return out;
}

}  // namespace papilio::engine::testing
