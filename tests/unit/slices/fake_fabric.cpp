#include "slices/fake_fabric.hpp"

#include <algorithm>
#include <cstring>

namespace papilio::slices::testing {

class FakeFabric::Endpoint final : public AddressedRoute {
 public:
  Endpoint(FakeFabric& fabric, Rank me) : fabric_(fabric), me_(me) {}
  ~Endpoint() override { fabric_.close(me_); }

  std::vector<std::byte> address() const override { return addressOf(me_); }
  void connect(Rank peer, std::span<const std::byte> address) override {
    if (!std::ranges::equal(address, addressOf(peer))) throw std::logic_error("a wrong address");
  }

  Place place() const override { return Place::pinned; }
  void send(const Lease& slab, const Transfer& transfer) override { post(*slab, transfer, true); }
  void receive(const Lease& slab, const Transfer& transfer) override {
    post(*slab, transfer, false);
  }

  void poll(std::vector<std::uint32_t>& ended) override {
    const std::lock_guard lock(fabric_.mutex_);
    for (const auto& [transfer, sends] : posted_) fabric_.start(me_, transfer, sends);
    posted_.clear();
    if (fabric_.timing_ == Timing::immediate) {
      fabric_.deliverAll();
      port().wakeup->clear();
    }
    fabric_.requirePeers(me_);
    ended.insert(ended.end(), port().ended.begin(), port().ended.end());
    port().ended.clear();
  }

  int arm() override { return port().wakeup->descriptor(); }
  std::uint64_t progress() const override {
    const std::lock_guard lock(fabric_.mutex_);
    return port().moved;
  }

 private:
  static std::vector<std::byte> addressOf(Rank rank) {
    return std::vector<std::byte>(rank.value + 1, std::byte{7});
  }

  Port& port() const { return fabric_.ports_[me_.value]; }

  void post(const Block& slab, const Transfer& transfer, bool sends) {
    const std::span<std::byte> memory = transfer.memory;
    const bool is_inside =
        memory.data() >= slab.data && memory.data() + memory.size() <= slab.data + slab.bytes;
    if (memory.empty() || !is_inside) throw std::logic_error("a transfer does not fit its slab");
    posted_.emplace_back(transfer, sends);
  }

  FakeFabric& fabric_;
  const Rank me_;
  std::vector<std::pair<Transfer, bool>> posted_;
};

FakeFabric::FakeFabric(std::size_t ranks, Timing timing) : timing_(timing), ports_(ranks) {
  if (timing == Timing::deferred) return;
  for (Port& port : ports_) port.wakeup = std::make_unique<Wakeup>();
}

std::unique_ptr<AddressedRoute> FakeFabric::open(Rank rank) {
  return std::make_unique<Endpoint>(*this, rank);
}

void FakeFabric::start(Rank rank, const Transfer& transfer, bool sends) {
  const Rank from = sends ? rank : transfer.peer;
  const Rank to = sends ? transfer.peer : rank;
  Pipe& pipe = pipes_.try_emplace({from, to, transfer.channel}, Pipe{from, to, transfer.channel})
                   .first->second;
  const bool was_ready = pipe.isReady();
  (sends ? pipe.sends : pipe.receives).push_back(transfer);
  if (!was_ready && pipe.isReady()) ready_.push_back(&pipe);
}

void FakeFabric::move(std::size_t ready_index, std::size_t most) {
  Pipe& pipe = *ready_[ready_index];
  const std::span<std::byte> source = pipe.sends.front().memory;
  const std::span<std::byte> target = pipe.receives.front().memory;
  if (source.size() != target.size()) throw std::logic_error("a send does not match its receive");
  if (tamper && pipe.moved == 0) pipe.before.assign(target.begin(), target.end());
  const std::size_t bytes = std::min(most, source.size() - pipe.moved);
  std::memcpy(target.data() + pipe.moved, source.data() + pipe.moved, bytes);
  pipe.moved += bytes;
  ports_[pipe.from.value].sent += bytes;
  ports_[pipe.from.value].moved += bytes;
  ports_[pipe.to.value].moved += bytes;
  if (pipe.moved < source.size()) return;
  if (tamper) tamper(pipe.channel, target, pipe.before);
  unreported_.emplace_back(pipe.from, pipe.sends.front().token);
  unreported_.emplace_back(pipe.to, pipe.receives.front().token);
  pipe.sends.pop_front();
  pipe.receives.pop_front();
  pipe.moved = 0;
  if (pipe.isReady()) return;
  ready_[ready_index] = ready_.back();
  ready_.pop_back();
}

void FakeFabric::report(std::size_t index) {
  Port& port = ports_[unreported_[index].first.value];
  port.ended.push_back(unreported_[index].second);
  if (port.wakeup) port.wakeup->signal();
  unreported_[index] = unreported_.back();
  unreported_.pop_back();
}

void FakeFabric::deliverAll() {
  while (!ready_.empty()) move(0, SIZE_MAX);
  while (!unreported_.empty()) report(0);
}

bool FakeFabric::deliverSome(std::mt19937_64& random) {
  const std::lock_guard lock(mutex_);
  if (frozen || (ready_.empty() && unreported_.empty())) return false;
  for (auto moves = random() % (ready_.size() + 1) + 1; moves > 0 && !ready_.empty(); --moves) {
    const std::size_t index = random() % ready_.size();
    move(index, random() % (2 * ready_[index]->sends.front().memory.size()) + 1);
  }
  for (auto ends = random() % (unreported_.size() + 1); ends > 0; --ends) {
    report(random() % unreported_.size());
  }
  return true;
}

bool FakeFabric::hasNews(Rank rank) const {
  const std::lock_guard lock(mutex_);
  return !ports_[rank.value].ended.empty();
}

std::uint64_t FakeFabric::bytesSentBy(Rank rank) const {
  const std::lock_guard lock(mutex_);
  return ports_[rank.value].sent;
}

void FakeFabric::requirePeers(Rank rank) const {
  if (!any_closed_ || frozen) return;
  for (const auto& [key, pipe] : pipes_) {
    if ((pipe.from == rank && !pipe.sends.empty() && ports_[pipe.to.value].closed) ||
        (pipe.to == rank && !pipe.receives.empty() && ports_[pipe.from.value].closed)) {
      throw std::runtime_error("a peer has closed its route");
    }
  }
}

void FakeFabric::close(Rank rank) {
  const std::lock_guard lock(mutex_);
  any_closed_ = true;
  ports_[rank.value].closed = true;
  for (auto& [key, pipe] : pipes_) {
    if (pipe.from == rank) pipe.sends.clear();
    if (pipe.to == rank) pipe.receives.clear();
  }
  std::erase_if(ready_, [](const Pipe* pipe) { return !pipe->isReady(); });
  for (const Port& port : ports_) {
    if (port.wakeup) port.wakeup->signal();
  }
}

}  // namespace papilio::slices::testing
