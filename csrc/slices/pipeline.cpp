#include "slices/pipeline.hpp"

namespace papilio::slices {

Pipeline::Stage::Stage(Batch given, const Pipeline& pipeline)
    : batch(std::move(given)),
      attempt(batch.plan, batch.entries,
              {pipeline.streams_.outgoing, pipeline.streams_.incoming, batch.route, batch.slab,
               pipeline.stripe_bytes_},
              *pipeline.streams_.checks[pipeline.added_ % 2], batch.collectives,
              pipeline.barrier_) {}

void Pipeline::add(Batch batch) {
  stages_.emplace_back(std::move(batch), *this);
  ++added_;
}

std::optional<Pipeline::Outcome> Pipeline::takeFinished() {
  if (stages_.empty() || !stages_.front().attempt.totals()) return std::nullopt;
  const Outcome outcome{*stages_.front().attempt.totals(), stages_.front().attempt.traffic()};
  stages_.pop_front();
  return outcome;
}

std::size_t Pipeline::running() const {
  return stages_.size() > 1 && stages_.front().attempt.hasExchanged() ? 2 : 1;
}

bool Pipeline::advance() {
  bool moved = stages_.front().attempt.advance();
  if (running() == 2) moved = stages_[1].attempt.advance() || moved;
  if (stages_[running() - 1].attempt.hasExchanged()) {
    std::vector<std::uint32_t> none;
    route().poll(none);  // the last bytes of a send that has ended may still need this
  }
  return moved;
}

bool Pipeline::waitsForStreams() const {
  return stages_.front().attempt.waitsForStreams() ||
         stages_[running() - 1].attempt.waitsForStreams();
}

bool Pipeline::waitsForDevice() const {
  return stages_.front().attempt.waitsForDevice() ||
         stages_[running() - 1].attempt.waitsForDevice();
}

// Only the last attempt that runs can have arrivals without a match.
bool Pipeline::windDown() { return stages_[running() - 1].attempt.windDown(); }

}  // namespace papilio::slices
