#include "engine/group/huddles.hpp"

#include "core/hash.hpp"
#include "core/kinds.hpp"

namespace papilio::engine {

std::shared_ptr<Huddle> Huddles::admit(Seq seq) {
  const GroupConfig& config = group_.config;
  if (!group_.machine->whole()) return nullptr;
  if (!tried_ && config.rank == Rank{0} && allShareMemory()) take(std::nullopt);
  const bool tested = group_.hook.watches(seq) || collectives_.sender().damages(seq);
  if (!collectives_.idle() || tested) return nullptr;
  std::lock_guard lock(group_.shared->mutex);
  const auto& huddle = group_.shared->huddle;
  return huddle && !group_.shared->aborted && huddle->allHaveIt() ? huddle : nullptr;
}

void Huddles::callOff(Seq seq) {
  if (!tried_) return;
  std::lock_guard lock(group_.shared->mutex);
  const auto& huddle = group_.shared->huddle;
  if (!huddle) return;
  huddle->allHaveIt();  // closes the descriptor once no rank needs it
  huddle->callOff(seq);
}

bool Huddles::allShareMemory() const {
  const std::uint32_t size = group_.config.size;
  for (std::uint32_t r = 1; r < size; ++r) {
    if (!group_.joined.contains(Rank{r}) || !group_.host.lane().readsInPlace(group_.peers[r]))
      return false;
  }
  return size > 1 && size <= kMaxFastPathRanks;
}

void Huddles::onMemory(Rank from, const msg::Huddle& memory) {
  if (from == Rank{0} && !tried_ && group_.config.size <= kMaxFastPathRanks) take(memory.handle);
}

// No handle: new memory, of which the others are told.
void Huddles::take(std::optional<std::uint32_t> handle) {
  tried_ = true;
  const GroupConfig& config = group_.config;
  const std::uint64_t bytes = Huddle::memoryFor(config.size);
  try {
    auto memory = handle ? group_.host.lane().openCommon(group_.peers[0], *handle, bytes)
                         : group_.host.lane().makeCommon(bytes);
    if (!memory) return;
    const msg::Huddle news{memory->handle()};
    auto huddle =
        std::make_shared<Huddle>(std::move(memory), hashCombine(config.id.value, config.view.value),
                                 config.rank, config.size, config.options, group_.hook);
    {
      std::lock_guard lock(group_.shared->mutex);
      group_.shared->huddle = std::move(huddle);
    }
    for (std::uint32_t r = 1; !handle && r < config.size; ++r) group_.sendControl(Rank{r}, news);
  } catch (const std::exception& error) {
    group_.log(LogLevel::info, Seq{},
               std::string("the shared-memory fast path is disabled: ") + error.what());
  }
}

void Huddles::onDone(const Huddle& huddle, Seq seq, const RoundShape& shape, bool expendable) {
  const std::uint32_t size = group_.config.size;
  posted_.clear();
  samples_.clear();
  for (std::uint32_t r = 0; r < size; ++r) {
    const Huddle::Given given = huddle.given(Rank{r});
    posted_.push_back(given.posted);
    samples_.push_back({Rank{r}, given.data});
  }
  if (Norms::wanted(seq) && averages(shape) && !shape.strict) {
    // All ranks do what one reducer would.
    const std::uint64_t numel = std::min(shape.numel, Norms::kElements / size);
    collectives_.compareNorms(seq, shape.dtype, numel, samples_);
  }
  group_.host.countHuddle(shape.numel * elementSize(shape.dtype));
  if (!shape.strict) collectives_.setExpendable(expendable);
  collectives_.tell<&fault::Machine::onHuddled>(seq, shape, posted_);
}

void Huddles::onBrokenOff(std::uint64_t bytes) {
  ++broken_off_;
  group_.host.countHuddle(bytes);
}

void Huddles::addStats(StatsMap& stats) const {
  stats["huddles_broken_off"] = static_cast<double>(broken_off_);
}

}  // namespace papilio::engine
