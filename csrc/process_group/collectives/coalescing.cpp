#include "process_group/collectives/coalescing.hpp"

namespace papilio::pg {

namespace {

// What OneCall needs: of which backend, and the number once it was taken.
thread_local const Coalescing* numbering = nullptr;
thread_local std::uint64_t taken_number = 0;

// Beyond as many, a block forgets what has succeeded already.
constexpr std::size_t kMostInBlock = 4096;

}  // namespace

Coalescing::OneCall::OneCall(const Coalescing& owner) {
  numbering = &owner;
  taken_number = 0;
}

Coalescing::OneCall::~OneCall() { numbering = nullptr; }

bool Coalescing::inOneCall() const { return numbering == this; }

std::uint64_t Coalescing::takeNumber() {
  if (!inOneCall()) return takeNumberInBlock();
  if (taken_number == 0) taken_number = takeNumberInBlock();
  return taken_number;
}

std::uint64_t Coalescing::takeNumberInBlock() {
  if (!has_blocks_) return ++last_number_;
  std::lock_guard lock(blocks_mutex_);
  const auto block = blocks_.find(std::this_thread::get_id());
  if (block == blocks_.end()) return ++last_number_;
  if (block->second.number == 0) block->second.number = ++last_number_;
  return block->second.number;
}

void Coalescing::startBlock() {
  std::lock_guard lock(blocks_mutex_);
  blocks_[std::this_thread::get_id()] = {};
  has_blocks_ = true;
}

void Coalescing::addToBlock(const WorkPtr& work) {
  if (!has_blocks_) return;
  std::lock_guard lock(blocks_mutex_);
  const auto block = blocks_.find(std::this_thread::get_id());
  if (block == blocks_.end()) return;
  auto& parts = block->second.works;
  parts.push_back(work);
  // A block that nobody ends must not hold on to everything.
  if (parts.size() % kMostInBlock == 0) {
    std::erase_if(parts, [](const WorkPtr& part) { return part->isSuccess(); });
  }
}

std::vector<WorkPtr> Coalescing::endBlock() {
  std::lock_guard lock(blocks_mutex_);
  const auto block = blocks_.find(std::this_thread::get_id());
  TORCH_CHECK_VALUE(block != blocks_.end(),
                    "papilio: endCoalescing() without startCoalescing() in this thread");
  auto parts = std::move(block->second.works);
  blocks_.erase(block);
  has_blocks_ = !blocks_.empty();
  return parts;
}

}  // namespace papilio::pg
