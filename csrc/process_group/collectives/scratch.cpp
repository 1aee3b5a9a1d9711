#include "process_group/collectives/scratch.hpp"

#include <sys/mman.h>

#include <algorithm>
#include <mutex>
#include <new>
#include <vector>

namespace papilio::pg {

namespace {

constexpr std::uint64_t kHugePage = 2ULL << 20;
constexpr std::uint64_t kLarge = kHugePage / 2;  // less would waste most of a page
// Bytes, of all groups of a process: a tensor of 64 MiB, and what a stripe of it needs.
constexpr std::uint64_t kMostKept = 72ULL << 20;

struct Piece {
  std::byte* data;
  std::uint64_t bytes;  // whole huge pages
};

Piece map(std::uint64_t bytes) {
  const std::uint64_t room = bytes + kHugePage;  // for the kernel's own choice of where it begins
  void* memory = mmap(nullptr, room, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (memory == MAP_FAILED) throw std::bad_alloc();
  auto* const begin = static_cast<std::byte*>(memory);
  const std::uint64_t before = -reinterpret_cast<std::uintptr_t>(begin) % kHugePage;
  if (before != 0) munmap(begin, before);
  munmap(begin + before + bytes, kHugePage - before);
  static_cast<void>(madvise(begin + before, bytes, MADV_HUGEPAGE));  // a wish
  return {begin + before, bytes};
}

// The kernel zeroes new pages, which takes as long as to fill them. So the next collective gets
// what an earlier one has used; until then the kernel may have it back where memory is scarce.
class Shelf {
 public:
  Piece take(std::uint64_t bytes) {
    std::lock_guard lock(mutex_);
    const auto fits = std::find_if(kept_.begin(), kept_.end(), [&](const Piece& piece) {
      return piece.bytes >= bytes && piece.bytes / 2 <= bytes;
    });
    if (fits == kept_.end()) return map(bytes);
    const Piece out = *fits;
    kept_.erase(fits);
    return out;
  }

  void putBack(Piece piece) {
    if (piece.bytes > kMostKept) return unmap(piece);
    static_cast<void>(madvise(piece.data, piece.bytes, MADV_FREE));
    std::lock_guard lock(mutex_);
    kept_.push_back(piece);
    std::uint64_t total = 0;
    for (const Piece& each : kept_) total += each.bytes;
    for (; total > kMostKept; kept_.erase(kept_.begin())) {  // the oldest go
      total -= kept_.front().bytes;
      unmap(kept_.front());
    }
  }

 private:
  static void unmap(const Piece& piece) { munmap(piece.data, piece.bytes); }

  std::mutex mutex_;
  std::vector<Piece> kept_;
};

Shelf& shelf() {
  static auto* const only = new Shelf;  // a collective may end while the process does
  return *only;
}

}  // namespace

Scratch makeScratch(std::uint64_t bytes) {
  if (bytes < kLarge) return {new std::byte[bytes], std::default_delete<std::byte[]>()};
  const Piece piece = shelf().take((bytes + kHugePage - 1) / kHugePage * kHugePage);
  return {piece.data, [piece](std::byte*) { shelf().putBack(piece); }};
}

}  // namespace papilio::pg
