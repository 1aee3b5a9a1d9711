// The butterfly between the nodes, for a batch of tensors. It is a state machine without threads or
// clocks, which moves each stripe through a slot of the slab:
//
//   1. The other nodes' pieces are copied into the slot and sent to their holders.
//   2. When all contributions to this rank's piece are there, a kernel averages them in node order.
//   3. That result is copied into the slot and sent to all holders.
//   4. When their results are there, they are copied into the tensor.
//
// All ranks take the stripes in the same order, so the first unfinished one always has its slots.
#pragma once

#include <cstdint>
#include <vector>

#include "slices/device.hpp"
#include "slices/plan.hpp"
#include "slices/route.hpp"

namespace papilio::slices {

inline constexpr std::size_t kSlots = 4;
inline constexpr std::uint64_t kStripeBytes = 4 << 20;
// A slot has an area each for the pieces that leave, the contributions that arrive and the results.
// Alignment can make each contribution a little larger than its share of the stripe.
inline constexpr std::uint64_t kAreaBytes = kStripeBytes + kMaxRanks * kAlignment * sizeof(double);
inline constexpr std::uint64_t kSlabBytes = kSlots * 3 * kAreaBytes;

// Papilio's copy of one tensor on the device.
struct Tensor {
  DType dtype;
  std::uint64_t numel;
  double times;        // the result is the weighted mean, times this
  std::uint64_t seed;  // of its checksums; all ranks have the same, and no two calls do
  // Plan::paddedSize() elements. This rank's slice holds the node's contribution, and gets the
  // result. A node of several ranks contributes a sum or a mean, as fault::combinedIsSum() says.
  std::byte* values;

  Elements at(const ElementRange& range) const {
    return {dtype, range, values + range.start * elementSize(dtype)};
  }
};

struct Traffic {
  std::uint64_t sent = 0;
  std::uint64_t received = 0;
  std::uint64_t averages = 0;  // launches of the kernel
};

class Exchange {
 public:
  struct Means {
    Stream& outgoing;  // for step 1
    Stream& incoming;  // for the others
    Route& route;
    Lease slab;
    std::uint64_t stripe_bytes = kStripeBytes;
  };

  // The plan must outlive it.
  Exchange(const Plan& plan, std::vector<Tensor> tensors, Means means);

  // The work in the outgoing stream will produce the contribution of the next tensor.
  void release();
  std::size_t released() const { return released_.size(); }
  // Does what can be done now, and returns false if that was nothing.
  bool advance();
  // So many tensors have the result in their slices, and neither stream uses them any more.
  std::size_t finished() const { return finished_; }
  bool waitsForDevice() const;
  const Traffic& traffic() const { return traffic_; }

 private:
  enum class Area : std::uint8_t { leaving, arriving, results };
  struct Step {
    std::size_t tensor;
    Stripe stripe;
    std::uint32_t open[3] = {};  // unfinished transfers; the receives by channel, then all sends
    Stream::Mark staged = 0;
    Stream::Mark averaged = 0;
    Stream::Mark applied = 0;
  };

  bool collect();
  void postReceives(std::size_t index);
  void stage(std::size_t index);
  void sendContributions(std::size_t index);
  void average(std::size_t index);
  void sendResult(std::size_t index);
  void apply(std::size_t index);
  void post(std::size_t index, std::size_t node, Channel channel, bool sends,
            std::span<std::byte> memory);
  std::byte* areaOf(std::size_t index, Area area) const;
  // The place of a range of the stripe, in an area that has the layout of the stripe.
  std::span<std::byte> placeOf(std::size_t index, Area area, const ElementRange& range) const;
  std::span<std::byte> contributionOf(std::size_t index, std::size_t node) const;

  const Plan& plan_;
  const std::vector<Tensor> tensors_;
  const Means means_;
  // The other nodes, beginning behind this one, so that not all send to the same node first.
  std::vector<std::size_t> others_;
  std::vector<Step> steps_;
  std::vector<Stream::Mark> released_;  // by tensor
  std::vector<std::uint32_t> tokens_;
  // Each of these counts the steps that have passed a stage.
  std::size_t opened_ = 0;
  std::size_t staged_ = 0;
  std::size_t sent_ = 0;
  std::size_t averaged_ = 0;
  std::size_t returned_ = 0;
  std::size_t applied_ = 0;
  std::size_t retired_ = 0;
  std::size_t finished_ = 0;  // tensors
  Stream::Mark outgoing_reached_ = 0;
  Stream::Mark incoming_reached_ = 0;
  Traffic traffic_;
};

}  // namespace papilio::slices
