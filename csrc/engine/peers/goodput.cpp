#include "engine/peers/goodput.hpp"

#include <algorithm>

namespace papilio::engine {

// Those that overlap do not interrupt each other.
bool Goodput::noteRound(Seq seq) {
  if (seq <= newest_ && seq.value + kInFlight > newest_.value) return false;
  newest_ = seq;
  return true;
}

void Goodput::onReceived(Time now, Seq seq, std::uint64_t bytes, std::uint64_t emptied) {
  if (bytes == 0) return;
  // The one before was the last that was there to be read.
  if (emptied != emptied_ && last_ > begun_) {
    add({last_ - begun_, bytes_});
    begun_ = last_;
    bytes_ = 0;
  }
  if (noteRound(seq)) {
    endTrain();
    begun_ = now;
    bytes_ = 0;
  } else {
    bytes_ += bytes;
  }
  emptied_ = emptied;
  last_ = now;
}

void Goodput::add(const Stretch& stretch) {
  if (stretches_ != 0) {
    const double change = stretch.pace() / train_.pace();
    if (change > kSamePace) {  // it paused; what came after that is where the next train begins
      endTrain();
      return;
    }
    if (change * kSamePace < 1) endTrain();
  }
  train_ += stretch;
  ++stretches_;
  const bool is_long = train_.took >= kLongTrain || train_.bytes >= 4 * kPlenty;
  if (is_long && stretches_ >= kLeastStretches) endTrain();
}

void Goodput::endTrain() {
  const bool tells = stretches_ >= kLeastStretches && train_.took > Duration::zero() &&
                     (train_.took >= kLeastTime || train_.bytes >= kPlenty);
  if (tells) rates_[trains_++ % rates_.size()] = 1 / train_.pace();
  train_ = {};
  stretches_ = 0;
}

double Goodput::bytesPerSecond() const {
  const std::size_t known = std::min(trains_, rates_.size());
  if (known == 0) return 0;
  auto sorted = rates_;
  const auto middle = sorted.begin() + static_cast<std::ptrdiff_t>(known / 2);
  std::nth_element(sorted.begin(), middle, sorted.begin() + static_cast<std::ptrdiff_t>(known));
  return *middle;
}

}  // namespace papilio::engine
