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
                 NodeCollectives& collectives, NodeBarrier& barrier)
    : plan_(plan),
      batch_(std::move(batch)),
      outgoing_(means.outgoing),
      incoming_(means.incoming),
      collectives_(collectives),
      barrier_(barrier),
      exchange_(plan, tensorsOf(batch_), means) {}

bool Attempt::advance() {
  bool moved = false;
  while (exchange_.released() < batch_.size() && exchange_.released() < collectives_.scattered()) {
    contribute(batch_[exchange_.released()]);
    exchange_.release();
    moved = true;
  }
  moved = exchange_.advance() || moved;
  for (; arrived_ < exchange_.finished(); ++arrived_) barrier_.arrive();
  moved = gather() || moved;
  if (barrier_.isBroken()) throw std::runtime_error("another rank of this host has given up");
  return conclude() || moved;
}

// Turns the node's sum into this rank's slice of `values`.
void Attempt::contribute(const BatchEntry& entry) {
  if (entry.sum == nullptr) return;
  const Tensor& tensor = entry.tensor;
  const DType wide = tensor.dtype == DType::float64 ? DType::float64 : DType::float32;
  const Elements slice = tensor.at(plan_.slice(tensor.numel));
  outgoing_.projectTerm({wide, {0, plan_.paddedSize(tensor.numel)}, tensor.values});
  outgoing_.projectSum({wide, slice.range, entry.sum});
  if (tensor.dtype == wide) {
    outgoing_.copy(slice.data, entry.sum, slice.range.size() * elementSize(wide));
  } else {
    outgoing_.narrow(entry.sum, plan_.nodes()[plan_.node()].weight, slice);
  }
}

bool Attempt::gather() {
  const std::size_t matched = barrier_.poll();
  for (std::size_t count = 0; count < matched; ++count) collectives_.gatherNext();
  gathering_ += matched;
  return matched != 0;
}

// The checksum of the whole result covers the route's results and the all-gather alike.
bool Attempt::conclude() {
  if (checked_ < batch_.size()) {
    const std::size_t before = checked_;
    for (; checked_ < gathering_ && checked_ < collectives_.gathered(); ++checked_) {
      const Tensor& tensor = batch_[checked_].tensor;
      incoming_.checksumResult(tensor.at({0, Plan::alignedSize(tensor.numel)}), tensor.seed);
    }
    if (checked_ == batch_.size()) {
      outgoing_end_ = outgoing_.fetchTotals();
      incoming_end_ = incoming_.fetchTotals();
    }
    return checked_ != before;
  }
  if (totals_ || outgoing_.reached() < outgoing_end_ || incoming_.reached() < incoming_end_) {
    return false;
  }
  const Totals inputs = outgoing_.totals();
  totals_ = incoming_.totals();
  totals_->balance += inputs.balance;
  totals_->drift = inputs.drift;
  totals_->magnitude = inputs.magnitude;
  return true;
}

bool Attempt::waitsForStreams() const {
  return exchange_.waitsForDevice() || checked_ == batch_.size();
}

bool Attempt::waitsForDevice() const {
  return waitsForStreams() || exchange_.released() < batch_.size() || checked_ < gathering_;
}

bool Attempt::windDown() {
  gather();
  return gathering_ == arrived_ || barrier_.isBroken();
}

}  // namespace papilio::slices
