#include "slices/exchange.hpp"

#include <array>

namespace papilio::slices {

namespace {

constexpr std::uint32_t kContributions = static_cast<std::uint32_t>(Channel::contributions);
constexpr std::uint32_t kResults = static_cast<std::uint32_t>(Channel::results);
constexpr std::uint32_t kSends = 2;
constexpr std::uint32_t kTokensPerStep = 3;

// The parts of a stripe before and after one node's piece.
std::array<ElementRange, 2> around(const Stripe& stripe, std::size_t node) {
  const ElementRange piece = stripe.piece(node);
  return {{{stripe.range.start, piece.start}, {piece.stop, stripe.range.stop}}};
}

}  // namespace

Exchange::Exchange(const Plan& plan, std::vector<Tensor> tensors, Means means)
    : plan_(plan), tensors_(std::move(tensors)), means_(std::move(means)) {
  const std::size_t nodes = plan.nodes().size();
  for (std::size_t ahead = 1; ahead < nodes; ++ahead)
    others_.push_back((plan.node() + ahead) % nodes);
  for (std::size_t index = 0; index < tensors_.size(); ++index) {
    const Tensor& tensor = tensors_[index];
    for (Stripe& stripe :
         plan.stripes(tensor.numel, means_.stripe_bytes / elementSize(tensor.dtype))) {
      steps_.push_back({index, std::move(stripe)});
    }
  }
}

void Exchange::release() { released_.push_back(means_.outgoing.mark()); }

bool Exchange::advance() {
  bool moved = collect();
  // Takes the steps in their order through one stage, as far as they are ready for it.
  const auto pass = [&](std::size_t& count, std::size_t limit, void (Exchange::*act)(std::size_t),
                        auto is_ready) {
    for (; count < limit && is_ready(steps_[count]); ++count) {
      if (act != nullptr) (this->*act)(count);
      moved = true;
    }
  };
  pass(retired_, std::min(applied_, returned_), nullptr, [&](const Step& step) {
    return step.open[kSends] == 0 && step.applied <= incoming_reached_;
  });
  pass(opened_, std::min(steps_.size(), retired_ + kSlots), &Exchange::postReceives,
       [](const Step&) { return true; });
  pass(staged_, opened_, &Exchange::stage,
       [&](const Step& step) { return step.tensor < released_.size(); });
  pass(sent_, staged_, &Exchange::sendContributions,
       [&](const Step& step) { return step.staged <= outgoing_reached_; });
  pass(averaged_, sent_, &Exchange::average,
       [](const Step& step) { return step.open[kContributions] == 0; });
  pass(returned_, averaged_, &Exchange::sendResult,
       [&](const Step& step) { return step.averaged <= incoming_reached_; });
  pass(applied_, averaged_, &Exchange::apply,
       [](const Step& step) { return step.open[kResults] == 0; });
  const std::size_t unfinished =
      retired_ < steps_.size() ? steps_[retired_].tensor : tensors_.size();
  while (finished_ < std::min(unfinished, released_.size()) &&
         released_[finished_] <= outgoing_reached_) {
    ++finished_;
    moved = true;
  }
  return moved;
}

// Returns whether a transfer has ended.
bool Exchange::collect() {
  tokens_.clear();
  means_.route.poll(tokens_);
  for (const std::uint32_t token : tokens_)
    --steps_[token / kTokensPerStep].open[token % kTokensPerStep];
  outgoing_reached_ = means_.outgoing.reached();
  incoming_reached_ = means_.incoming.reached();
  return !tokens_.empty();
}

bool Exchange::waitsForDevice() const {
  return sent_ < staged_ || returned_ < averaged_ ||
         (retired_ < applied_ && steps_[retired_].applied > incoming_reached_) ||
         (!released_.empty() && released_.back() > outgoing_reached_);
}

void Exchange::postReceives(std::size_t index) {
  for (const std::size_t node : others_) {
    post(index, node, Channel::contributions, false, contributionOf(index, node));
    post(index, node, Channel::results, false,
         placeOf(index, Area::results, steps_[index].stripe.piece(node)));
  }
}

void Exchange::stage(std::size_t index) {
  Step& step = steps_[index];
  for (const ElementRange& range : around(step.stripe, plan_.node())) {
    const auto place = placeOf(index, Area::leaving, range);
    means_.outgoing.copy(place.data(), tensors_[step.tensor].at(range).data, place.size());
  }
  step.staged = means_.outgoing.mark();
}

void Exchange::sendContributions(std::size_t index) {
  for (const std::size_t node : others_) {
    post(index, node, Channel::contributions, true,
         placeOf(index, Area::leaving, steps_[index].stripe.piece(node)));
  }
}

// The kernel reads pinned memory where it is, which saves a copy and a buffer on the device.
void Exchange::average(std::size_t index) {
  Step& step = steps_[index];
  const Tensor& tensor = tensors_[step.tensor];
  const Elements own = tensor.at(step.stripe.piece(plan_.node()));
  std::vector<Source> sources;
  double total_weight = 0;
  for (const fault::Node& node : plan_.nodes()) {
    const bool is_weighted = node.ranks.count() > 1 && fault::combinedIsSum(tensor.dtype);
    const bool is_own = sources.size() == plan_.node();
    sources.push_back({is_own ? own.data : contributionOf(index, sources.size()).data(),
                       is_weighted ? 1.0F : static_cast<float>(node.weight)});
    total_weight += node.weight;
  }
  means_.incoming.average(sources, tensor.times, total_weight, tensor.seed, own);
  const auto place = placeOf(index, Area::results, own.range);
  means_.incoming.copy(place.data(), own.data, place.size());
  step.averaged = means_.incoming.mark();
  traffic_.averages += place.empty() ? 0 : 1;
}

void Exchange::sendResult(std::size_t index) {
  const auto result = placeOf(index, Area::results, steps_[index].stripe.piece(plan_.node()));
  for (const std::size_t node : others_) post(index, node, Channel::results, true, result);
}

void Exchange::apply(std::size_t index) {
  Step& step = steps_[index];
  for (const ElementRange& range : around(step.stripe, plan_.node())) {
    const auto place = placeOf(index, Area::results, range);
    means_.incoming.copy(tensors_[step.tensor].at(range).data, place.data(), place.size());
  }
  step.applied = means_.incoming.mark();
}

void Exchange::post(std::size_t index, std::size_t node, Channel channel, bool sends,
                    std::span<std::byte> memory) {
  if (memory.empty()) return;
  Step& step = steps_[index];
  const std::uint32_t kind = sends ? kSends : static_cast<std::uint32_t>(channel);
  const Transfer transfer{step.stripe.holders[node], channel, memory,
                          static_cast<std::uint32_t>(index) * kTokensPerStep + kind};
  ++step.open[kind];
  (sends ? traffic_.sent : traffic_.received) += memory.size();
  sends ? means_.route.send(means_.slab, transfer) : means_.route.receive(means_.slab, transfer);
}

std::byte* Exchange::areaOf(std::size_t index, Area area) const {
  return means_.slab->data + (index % kSlots * 3 + static_cast<std::size_t>(area)) * kAreaBytes;
}

std::span<std::byte> Exchange::placeOf(std::size_t index, Area area,
                                       const ElementRange& range) const {
  const Step& step = steps_[index];
  const std::size_t element = elementSize(tensors_[step.tensor].dtype);
  return {areaOf(index, area) + (range.start - step.stripe.range.start) * element,
          range.size() * element};
}

std::span<std::byte> Exchange::contributionOf(std::size_t index, std::size_t node) const {
  const Step& step = steps_[index];
  const std::size_t bytes =
      step.stripe.piece(plan_.node()).size() * elementSize(tensors_[step.tensor].dtype);
  return {areaOf(index, Area::arriving) + node * bytes, bytes};
}

}  // namespace papilio::slices
