// The least that moves bytes between the ranks of a benchmark. All go in step, nobody sleeps, and a
// rank that fails is waited for for ever.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <vector>

namespace papilio::bare {

class Lane {
 public:
  static constexpr std::size_t kSlot = 256 * 1024;

  virtual ~Lane() = default;
  // What that rank is to get in the next exchange; under the own number, what all are to get.
  virtual void put(int to, std::span<const std::byte> bytes) = 0;
  // Of so many bytes, from all or from one. Returns where they are by their sender, until the next
  // one.
  virtual std::span<const std::byte*> exchange(std::size_t bytes, bool same_for_all,
                                               std::optional<std::size_t> sender = {}) = 0;
};

// `file` is the same for all ranks, and empty at first. Both throw std::system_error.
std::unique_ptr<Lane> overMemory(int rank, int size, int file);
std::unique_ptr<Lane> overSockets(int rank, std::vector<int> by_rank);

}  // namespace papilio::bare
