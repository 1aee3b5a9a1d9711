#include "process_group/forwarding/forwarder.hpp"

#include <algorithm>
#include <ranges>
#include <set>

#include "process_group/device/gpu_hooks.hpp"
#include "process_group/device/gpu_support.hpp"
#include "process_group/device/watchdog.hpp"
#include "process_group/forwarding/channels.hpp"

namespace papilio::pg {

Forwarder::Forwarder(Config config, std::weak_ptr<engine::Group> group)
    : config_(std::move(config)),
      channels_(std::make_shared<Channels>(config_.group, std::move(group))) {}

Forwarder::~Forwarder() { channels_->close(config_.patience); }

std::optional<bool> Forwarder::isUsable() const {
  const Verdict verdict = verdict_;
  return verdict == Verdict::open ? std::nullopt : std::optional(verdict == Verdict::usable);
}

Forwarder::Offer Forwarder::offer(c10::Device device) const {
  const std::uint32_t host = config_.hosts[config_.me.value];
  const bool is_local = std::ranges::all_of(config_.hosts, [&](auto one) { return one == host; });
  if (!is_local && !config_.reaches_store()) return {};
  return {numberOfGpu(config_.backend, device, host), config_.weight};
}

// An absent rank's offer repeats another rank's GPU, so the call is staged and raises.
void Forwarder::decide(std::span<const Offer> offers) {
  std::set<std::uint32_t> gpus{0};
  const bool is_usable = std::ranges::all_of(offers, [&](const Offer& offer) {
    return gpus.insert(offer.gpu).second && offer.weight == config_.weight;
  });
  verdict_ = is_usable ? Verdict::usable : Verdict::refused;
}

ContributorSet Forwarder::failed() const { return channels_->failed(); }
bool Forwarder::hasStarted() const { return !channels_->all().empty(); }

bool Forwarder::isUsedByOthers(const Forwarder* own) {
  const int count = Channels::inUse();
  return count > 0 && count > static_cast<int>(own != nullptr && own->hasStarted());
}

std::shared_ptr<Channel> Forwarder::channelTo(std::optional<Rank> peer, c10::Device device,
                                              Millis timeout) {
  if (auto channel = channels_->find(peer)) return channel;
  const Rank me = config_.me;
  const ContributorSet ranks =
      peer ? only(me) | only(*peer)
           : ContributorSet::firstN(static_cast<std::uint32_t>(config_.hosts.size()));
  const auto is_remote = [&](Rank rank) {
    return config_.hosts[rank.value] != config_.hosts[me.value];
  };
  const auto members = ranks.ranks();
  const std::string part =
      peer ? c10::str("pair-", members.front().value, "-", members.back().value) : "all";
  NcclRequest request{.backend = config_.backend,
                      .key = config_.key + "-" + part,
                      .rank = static_cast<int>((ranks & ContributorSet::firstN(me.value)).count()),
                      .size = static_cast<int>(members.size()),
                      .spans_hosts = std::ranges::any_of(members, is_remote),
                      .timeout = timeout};
  allowStreamsToWait(timeout);
  return channels_->add(peer,
                        std::make_shared<Channel>(ranks, device, config_.make, std::move(request)));
}

Forwarder::Block* Forwarder::ownBlock() {
  const std::lock_guard lock(blocks_mutex_);
  const auto found = blocks_.find(std::this_thread::get_id());
  return found == blocks_.end() ? nullptr : &found->second;
}

WorkPtr Forwarder::collective(c10::Device device, Millis timeout, bool is_async,
                              const Channel::Launch& launch) {
  ++gpuCounters().forwarded;
  return channelTo(std::nullopt, device, timeout)->run(is_async, launch);
}

WorkPtr Forwarder::message(Message message, Millis timeout) {
  ++gpuCounters().forwarded;
  Block* block = ownBlock();
  if (block == nullptr) return launch({&message, 1}, timeout);
  block->messages.push_back(std::move(message));
  block->timeout = timeout;
  return nullptr;
}

WorkPtr Forwarder::launch(std::span<const Message> messages, Millis timeout) {
  const Rank peer = messages.front().peer;
  const int other = peer < config_.me ? 0 : 1;
  const auto channel = channelTo(peer, messages.front().tensor.device(), timeout);
  return channel->run(true, [&](c10d::Backend& nccl) {
    const auto post = [&](const Message& message) {
      std::vector<at::Tensor> tensors{message.tensor};
      return message.sends ? nccl.send(tensors, other, 0) : nccl.recv(tensors, other, 0);
    };
    // Earlier versions of torch give single messages another communicator than coalesced ones.
    nccl.startCoalescing();
    std::ranges::for_each(messages, post);
    return nccl.endCoalescing();
  });
}

void Forwarder::startBlock() {
  const std::lock_guard lock(blocks_mutex_);
  blocks_[std::this_thread::get_id()] = {};
}

// torch does not end a block whose body has thrown, and that must not hold on to everything.
void Forwarder::addToBlock(WorkPtr work) {
  constexpr std::size_t kMostWorks = 64;
  Block* block = ownBlock();
  if (block == nullptr) return;
  if (block->works.size() >= kMostWorks)
    std::erase_if(block->works, [](const WorkPtr& one) { return one->isCompleted(); });
  block->works.push_back(std::move(work));
}

// A first message waits for its peer. All ranks take their pairs in one order, so no ring of such
// waits can form.
std::vector<WorkPtr> Forwarder::endBlock() {
  std::unique_lock lock(blocks_mutex_);
  auto ended = blocks_.extract(std::this_thread::get_id());
  lock.unlock();
  if (ended.empty()) return {};
  Block& block = ended.mapped();
  std::vector<WorkPtr> works = std::move(block.works);
  std::ranges::stable_sort(block.messages, {}, &Message::peer);
  const auto have_one_peer = [](const Message& a, const Message& b) { return a.peer == b.peer; };
  for (const auto messages : block.messages | std::views::chunk_by(have_one_peer)) {
    works.push_back(launch(messages, block.timeout));
  }
  std::erase(works, nullptr);
  return works;
}

void Forwarder::precedeCurrentStream() {
  if (const auto channel = channels_->find(std::nullopt)) channel->precedeCurrentStream();
}

void Forwarder::setTimeout(Millis timeout) {
  for (const auto& channel : channels_->all()) {
    allowStreamsToWait(timeout);
    if (const auto nccl = channel->backend()) nccl->setTimeout(timeout);
  }
}

void Forwarder::abort() {
  const auto channels = channels_->all();
  channels_->onAborted();
  for (const auto& channel : channels) {
    if (const auto nccl = channel->backend()) nccl->abort();
  }
}

void Forwarder::shutdown(Duration limit) {
  channels_->close(limit);
  channels_->awaitEnd(limit);
}

}  // namespace papilio::pg
