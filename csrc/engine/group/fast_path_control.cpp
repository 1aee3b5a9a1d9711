#include "engine/group/fast_path_control.hpp"

#include "core/hash.hpp"
#include "core/kinds.hpp"

namespace papilio::engine {

std::shared_ptr<FastPath> FastPathControl::admit(Seq seq) {
  const GroupConfig& config = group_.config;
  if (!group_.machine->whole()) return nullptr;
  if (!tried_ && config.rank == Rank{0} && allShareMemory()) take(std::nullopt);
  const bool tested = group_.hook.watches(seq) || collectives_.sender().damages(seq);
  if (!collectives_.idle() || tested) return nullptr;
  std::lock_guard lock(group_.shared->mutex);
  const auto& fast_path = group_.shared->fast_path;
  return fast_path && !group_.shared->aborted && fast_path->allHaveIt() ? fast_path : nullptr;
}

void FastPathControl::callOff(Seq seq) {
  if (!tried_) return;
  std::lock_guard lock(group_.shared->mutex);
  const auto& fast_path = group_.shared->fast_path;
  if (!fast_path) return;
  fast_path->allHaveIt();  // closes the descriptor once no rank needs it
  fast_path->callOff(seq);
}

bool FastPathControl::allShareMemory() const {
  const std::uint32_t size = group_.config.size;
  for (std::uint32_t r = 1; r < size; ++r) {
    if (!group_.joined.contains(Rank{r}) || !group_.host.transport().readsInPlace(group_.peers[r]))
      return false;
  }
  return size > 1 && size <= kMaxFastPathRanks;
}

void FastPathControl::onMemory(Rank from, const msg::FastPathMemory& memory) {
  if (from == Rank{0} && !tried_ && group_.config.size <= kMaxFastPathRanks) take(memory.handle);
}

// No handle: new memory, of which the others are told.
void FastPathControl::take(std::optional<std::uint32_t> handle) {
  tried_ = true;
  const GroupConfig& config = group_.config;
  const std::uint64_t bytes = FastPath::memoryFor(config.size);
  try {
    auto memory = handle ? group_.host.transport().openCommon(group_.peers[0], *handle, bytes)
                         : group_.host.transport().makeCommon(bytes);
    if (!memory) return;
    const msg::FastPathMemory news{memory->handle()};
    auto fast_path = std::make_shared<FastPath>(
        std::move(memory), hashCombine(config.id.value, config.view.value), config.rank,
        config.size, config.options, group_.hook);
    {
      std::lock_guard lock(group_.shared->mutex);
      group_.shared->fast_path = std::move(fast_path);
    }
    for (std::uint32_t r = 1; !handle && r < config.size; ++r) group_.sendControl(Rank{r}, news);
  } catch (const std::exception& error) {
    group_.log(LogLevel::info, Seq{},
               std::string("the shared-memory fast path is disabled: ") + error.what());
  }
}

void FastPathControl::onDone(const FastPath& fast_path, Seq seq, const RoundShape& shape,
                             bool expendable) {
  const std::uint32_t size = group_.config.size;
  posted_.clear();
  samples_.clear();
  for (std::uint32_t r = 0; r < size; ++r) {
    const FastPath::Given given = fast_path.given(Rank{r});
    posted_.push_back(given.posted);
    samples_.push_back({Rank{r}, given.data});
  }
  if (Norms::wanted(seq) && averages(shape) && !shape.strict) {
    // All ranks do what one reducer would.
    const std::uint64_t numel = std::min(shape.numel, Norms::kElements / size);
    collectives_.compareNorms(seq, shape.dtype, numel, samples_);
  }
  group_.host.countFastPath(shape.numel * elementSize(shape.dtype));
  if (!shape.strict) collectives_.setExpendable(expendable);
  collectives_.tell<&fault::Machine::onFastPathDone>(seq, shape, posted_);
}

void FastPathControl::onBrokenOff(std::uint64_t bytes) {
  ++broken_off_;
  group_.host.countFastPath(bytes);
}

void FastPathControl::addStats(StatsMap& stats) const {
  stats["huddles_broken_off"] = static_cast<double>(broken_off_);
}

}  // namespace papilio::engine
