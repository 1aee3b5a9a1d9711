// Runs the fast path of several ranks on one piece of memory. One thread steps them in any order.
#pragma once

#include <gtest/gtest.h>

#include <algorithm>
#include <map>
#include <utility>

#include "engine/cluster.hpp"
#include "engine/fast_path/fast_path.hpp"
#include "engine/oracle.hpp"

namespace papilio::engine::testing {

using FastPathEnd = FastPath::End;

class FastPathRanks {
 public:
  explicit FastPathRanks(std::uint32_t n, const fault::GroupOptions& options = {})
      : bytes_(FastPath::memoryFor(n)), pages_(bytes_ / sizeof(Page) + 1) {
    for (std::uint32_t r = 0; r < n; ++r) join(r, n, options);
  }
  void join(std::uint32_t r, std::uint32_t n, const fault::GroupOptions& options,
            std::uint64_t identity = 7) {
    auto fast_path = std::make_unique<FastPath>(std::make_unique<View>(pages_[0].data()), identity,
                                                Rank{r}, n, options);
    ranks_[r] = std::move(fast_path);
  }
  FastPath& operator[](std::uint32_t r) { return *ranks_.at(r); }

  // One rank after the other does what it can; how it has ended for the last one.
  FastPathEnd play(Seq seq, const RoundShape& shape, std::vector<Bytes>& tensors) {
    for (auto& [r, fast_path] : ranks_) fast_path->post(seq, shape, tensors[r].data());
    return finish();
  }
  FastPathEnd finish() {
    for (bool moved = true; std::exchange(moved, false);) {
      for (auto& [r, fast_path] : ranks_) {
        while (fast_path->step()) moved = true;
      }
    }
    return ranks_.rbegin()->second->end();
  }
  std::span<std::byte> memory() { return {pages_[0].data(), bytes_}; }
  // Flips a bit of these bytes, wherever in the memory they are.
  void damage(std::span<const std::byte> bytes) {
    const auto found = std::ranges::search(memory(), bytes);
    ASSERT_FALSE(found.empty());
    found[bytes.size() / 2] ^= std::byte{4};
  }

 private:
  struct alignas(4096) Page : std::array<std::byte, 4096> {};
  struct View final : CommonMemory {
    explicit View(std::byte* memory) : memory_(memory) {}
    std::byte* data() const override { return memory_; }
    std::uint32_t handle() const override { return 0; }
    void close() override {}
    std::byte* memory_;
  };
  std::size_t bytes_;
  std::vector<Page> pages_;
  std::map<std::uint32_t, std::unique_ptr<FastPath>> ranks_;
};

inline std::vector<Bytes> fastPathInputs(std::uint32_t n, const RoundShape& shape, unsigned seed) {
  std::vector<Bytes> out;
  for (std::uint32_t r = 0; r < n; ++r)
    out.push_back(randomFloating(shape.dtype, shape.numel, seed * 64 + r));
  return out;
}

inline Bytes meanOfAll(const std::vector<Bytes>& inputs, const RoundShape& shape,
                       float weight = 1) {
  std::vector<const std::byte*> all;
  for (const Bytes& input : inputs) all.push_back(input.data());
  return weightedSum(shape.dtype, all, std::vector(all.size(), weight), shape.numel, 1.0,
                     static_cast<double>(weight) * static_cast<double>(all.size()));
}

}  // namespace papilio::engine::testing
