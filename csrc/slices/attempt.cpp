#include "slices/attempt.hpp"

namespace papilio::slices {

namespace {

std::vector<Tensor> tensorsOf(const std::vector<BatchEntry>& batch) {
  std::vector<Tensor> tensors;
  for (const BatchEntry& entry : batch) tensors.push_back(entry.tensor);
  return tensors;
}

}  // namespace

Attempt::Attempt(const Plan& plan, std::vector<BatchEntry> batch, const Exchange::Means& means,
                 Stream& checks, NodeCollectives& collectives, NodeBarrier& barrier)
    : plan_(plan),
      batch_(std::move(batch)),
      outgoing_(means.outgoing),
      incoming_(means.incoming),
      checks_(checks),
      collectives_(collectives),
      barrier_(barrier),
      exchange_(plan, tensorsOf(batch_), means) {}

bool Attempt::advance() {
  const bool moved = !exchanged_ && exchange();
  return conclude() || moved;
}

// The terms are projected while the reduce-scatters read them.
void Attempt::begin() {
  barrier_.arrive();
  ++arrived_;
  for (const BatchEntry& entry : batch_) {
    if (entry.sum == nullptr) break;
    const Tensor& tensor = entry.tensor;
    const DType wide = tensor.dtype == DType::float64 ? DType::float64 : DType::float32;
    checks_.projectTerm({wide, {0, plan_.paddedSize(tensor.numel)}, tensor.values});
    projected_.push_back(checks_.mark());
  }
}

bool Attempt::exchange() {
  bool moved = arrived_ == 0;
  if (moved) begin();
  moved = contribute() || moved;
  moved = exchange_.advance() || moved;
  for (; arrived_ <= exchange_.finished(); ++arrived_) barrier_.arrive();
  moved = launch() || moved;
  if (barrier_.isBroken()) throw std::runtime_error("another rank of this host has given up");
  return fetchExchangeTotals() || moved;
}

// Turns the node's sums into this rank's slices of `values`.
bool Attempt::contribute() {
  const std::size_t before = exchange_.released();
  const auto source = static_cast<std::uint32_t>(plan_.node());
  awaits_projection_ = false;
  while (exchange_.released() < batch_.size() && exchange_.released() < collectives_.scattered()) {
    const auto& [tensor, sum] = batch_[exchange_.released()];
    const ElementRange used = plan_.usedSlice(tensor.numel);
    if (sum == nullptr) {
      outgoing_.checksumContribution(tensor.at(used), tensor.seed, source);
    } else {
      awaits_projection_ = checks_.reached() < projected_[exchange_.released()];
      if (awaits_projection_) break;
      outgoing_.contribute({sum, plan_.nodes()[source].weight, used.size(), tensor.seed, source},
                           tensor.at(plan_.slice(tensor.numel)));
    }
    exchange_.release();
  }
  return exchange_.released() != before;
}

bool Attempt::launch() {
  const std::size_t matched = barrier_.poll();
  for (std::size_t count = 0; count < matched; ++count) {
    launched_++ == 0 ? collectives_.scatterAll() : collectives_.gatherNext();
  }
  return matched != 0;
}

bool Attempt::fetchExchangeTotals() {
  if (exchange_.finished() < batch_.size()) return false;
  if (outgoing_end_ == 0) {
    outgoing_end_ = outgoing_.fetchTotals();
    incoming_end_ = incoming_.fetchTotals();
    return true;
  }
  if (gathering() < batch_.size()) return false;
  if (outgoing_.reached() < outgoing_end_ || incoming_.reached() < incoming_end_) return false;
  exchanged_ = outgoing_.totals();
  exchanged_->balance += incoming_.totals().balance;
  return true;
}

// The checksum of the whole result covers the route's results and the all-gather alike.
bool Attempt::conclude() {
  if (checked_ < batch_.size()) {
    const std::size_t before = checked_;
    for (; checked_ < gathering() && checked_ < collectives_.gathered(); ++checked_) {
      const Tensor& tensor = batch_[checked_].tensor;
      checks_.checksumResult(tensor.at({0, Plan::alignedSize(tensor.numel)}), tensor.seed);
    }
    if (checked_ == batch_.size()) checks_end_ = checks_.fetchTotals();
    return checked_ != before;
  }
  if (totals_ || !exchanged_ || checks_.reached() < checks_end_) return false;
  totals_ = checks_.totals();
  totals_->balance = exchanged_->balance;
  totals_->drift += exchanged_->drift;
  return true;
}

bool Attempt::waitsForStreams() const {
  const bool awaits_totals = !exchanged_ && gathering() == batch_.size();
  return exchange_.waitsForDevice() || awaits_projection_ || awaits_totals ||
         checked_ == batch_.size();
}

bool Attempt::waitsForDevice() const {
  const bool awaits_scatter = launched_ != 0 && exchange_.released() < batch_.size();
  return waitsForStreams() || awaits_scatter || checked_ < gathering();
}

bool Attempt::windDown() {
  launch();
  return launched_ == arrived_ || barrier_.isBroken();
}

}  // namespace papilio::slices
