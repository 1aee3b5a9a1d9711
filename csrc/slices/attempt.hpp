// One rank's part in the average of a batch between several nodes: the reduce-scatter within its
// node, the exchange, the all-gather and the checksums. The phases of different tensors overlap. It
// is a state machine without threads or clocks.
#pragma once

#include <optional>
#include <vector>

#include "slices/exchange.hpp"

namespace papilio::slices {

// The collectives within this rank's node, one of each per tensor. They end in order.
class NodeCollectives {
 public:
  virtual ~NodeCollectives() = default;
  virtual void scatterAll() = 0;
  virtual std::size_t scattered() = 0;
  virtual void gatherNext() = 0;
  virtual std::size_t gathered() = 0;
};

// Tells the ranks of a node how far all of them have come. A rank arrives when it begins a batch,
// and when it has finished a tensor. It launches a collective only after a match, so no kernel
// waits for the network, and a remote fault leaves NCCL intact.
class NodeBarrier {
 public:
  virtual ~NodeBarrier() = default;
  virtual void arrive() = 0;
  // Returns how many of this rank's arrivals have been matched since the last call.
  virtual std::size_t poll() = 0;
  // This rank will not arrive again.
  virtual void quit() = 0;
  // A sibling has quit or died, and all matches have been returned that there will be.
  virtual bool isBroken() const = 0;
};

struct BatchEntry {
  Tensor tensor;
  // In a node of several ranks, this is the output of the reduce-scatter, and `tensor.values` is
  // its input until then. Both are in float32, or in float64 for float64.
  std::byte* sum = nullptr;
};

class Attempt {
 public:
  // The entries have their values. Only this attempt uses the stream `checks`.
  Attempt(const Plan& plan, std::vector<BatchEntry> batch, const Exchange::Means& means,
          Stream& checks, NodeCollectives& collectives, NodeBarrier& barrier);

  // Does what can be done now, and returns false if that was nothing. Throws if it cannot finish.
  bool advance();
  bool waitsForStreams() const;
  bool waitsForDevice() const;  // for the streams, or for a collective
  // It has launched all collectives, and needs neither the exchange's means nor the barrier again.
  bool hasExchanged() const { return exchanged_.has_value(); }
  // Set when all results are in place.
  const std::optional<Totals>& totals() const { return totals_; }
  const Traffic& traffic() const { return exchange_.traffic(); }

  // After a failure and NodeBarrier::quit(): launches the collectives that the siblings launch too.
  // Returns true when there will be no more.
  bool windDown();

 private:
  void begin();
  bool exchange();
  bool contribute();
  bool launch();
  bool fetchExchangeTotals();
  bool conclude();
  std::size_t gathering() const { return launched_ == 0 ? 0 : launched_ - 1; }

  const Plan& plan_;
  const std::vector<BatchEntry> batch_;
  Stream& outgoing_;
  Stream& incoming_;
  Stream& checks_;
  NodeCollectives& collectives_;
  NodeBarrier& barrier_;
  Exchange exchange_;
  std::vector<Stream::Mark> projected_;  // by tensor
  bool awaits_projection_ = false;
  // These count the beginning and then the tensors.
  std::size_t arrived_ = 0;
  std::size_t launched_ = 0;
  std::size_t checked_ = 0;  // tensors
  Stream::Mark outgoing_end_ = 0;
  Stream::Mark incoming_end_ = 0;
  Stream::Mark checks_end_ = 0;
  std::optional<Totals> exchanged_;
  std::optional<Totals> totals_;
};

}  // namespace papilio::slices
