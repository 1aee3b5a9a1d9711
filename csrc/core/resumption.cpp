#include "core/resumption.hpp"

#include <algorithm>
#include <utility>

namespace papilio {

namespace {

constexpr std::uint64_t kAcknowledgeEvery = 512ULL << 10;  // bytes

}  // namespace

std::uint64_t Resumption::propose() {
  proposed_ = (std::max(proposed_, adopted_) / 2 + 1) * 2 + (odd_ ? 1 : 0);
  return proposed_;
}

bool Resumption::adopt(Time now, std::uint64_t connection, std::uint64_t received) {
  if (connection <= adopted_ || !onAcknowledged(received)) return false;
  adopted_ = connection;
  connected_ = true;
  heard_ = now;
  next_ = acknowledged_;
  unsent_bytes_ = retained_bytes_;
  return true;
}

bool Resumption::healthy(Time now, Duration round_trip) const {
  return connected_ && now - heard_ < 3 * kHeartbeat + 4 * round_trip;
}

void Resumption::push(std::vector<std::byte> bytes) {
  unsent_bytes_ += bytes.size();
  retained_bytes_ += bytes.size();
  retained_.push_back({acknowledged_ + retained_.size(), std::move(bytes)});
}

const Resumption::Message* Resumption::next() {
  if (!connected_ || next_ == acknowledged_ + retained_.size()) return nullptr;
  if (retained_bytes_ - unsent_bytes_ >= kMostUnacknowledged) return nullptr;
  const Message& message = retained_[next_++ - acknowledged_];
  unsent_bytes_ -= message.bytes.size();
  written_ = std::max(written_, next_);
  return &message;
}

bool Resumption::onAcknowledged(std::uint64_t count) {
  if (count > written_) return false;
  for (; acknowledged_ < count; ++acknowledged_) {
    const std::size_t bytes = retained_.front().bytes.size();
    // The message may have arrived over an earlier connection.
    if (acknowledged_ >= next_) unsent_bytes_ -= bytes;
    retained_bytes_ -= bytes;
    retained_.pop_front();
  }
  next_ = std::max(next_, acknowledged_);
  return true;
}

void Resumption::discard() {
  written_ = acknowledged_ + retained_.size();
  onAcknowledged(written_);
}

Resumption::Arrival Resumption::onMessage(std::uint64_t number, std::size_t bytes) {
  if (number > received_) return Arrival::invalid;
  unreported_bytes_ += bytes;
  if (number < received_) return Arrival::duplicate;
  ++received_;
  return Arrival::fresh;
}

std::optional<std::uint64_t> Resumption::takeAcknowledgement(Time now) {
  const bool due = unreported_bytes_ >= kAcknowledgeEvery || now - reported_ >= kHeartbeat;
  if (!connected_ || !due) return std::nullopt;
  unreported_bytes_ = 0;
  reported_ = now;
  return received_;
}

}  // namespace papilio
