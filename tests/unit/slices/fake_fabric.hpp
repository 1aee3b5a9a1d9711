// Routes between the ranks of one process. They read a sender's memory only while they deliver it,
// and throw std::logic_error if a transfer does not fit its slab or its counterpart. Thread-safe.
#pragma once

#include <list>
#include <random>
#include <tuple>

#include "slices/fake_device.hpp"
#include "slices/route.hpp"
#include "slices/wakeup.hpp"

namespace papilio::slices::testing {

class FakeFabric {
 public:
  // A piece that has just arrived, and what its memory held before.
  using Tamper = std::function<void(Channel channel, std::span<std::byte> piece,
                                    std::span<const std::byte> before)>;

  FakeFabric(std::size_t ranks, Timing timing);

  // When a route is destroyed, those that have unfinished transfers with it fail.
  std::unique_ptr<AddressedRoute> open(Rank rank);
  // Moves a part of some pieces, and reports some ends. Returns false if nothing could be done.
  bool deliverSome(std::mt19937_64& random);
  // Whether the next poll() of that rank will report an end.
  bool hasNews(Rank rank) const;
  std::uint64_t bytesSentBy(Rank rank) const;

  Tamper tamper;
  bool frozen = false;  // nothing arrives, not even the end of a route

 private:
  class Endpoint;
  struct Pipe {
    Rank from;
    Rank to;
    Channel channel;
    std::list<Transfer> sends{};
    std::list<Transfer> receives{};
    std::size_t moved = 0;  // of the first piece
    std::vector<std::byte> before{};
    bool isReady() const { return !sends.empty() && !receives.empty(); }
  };
  struct Port {
    std::vector<std::uint32_t> ended;
    std::uint64_t sent = 0;
    std::uint64_t moved = 0;
    bool closed = false;
    std::unique_ptr<Wakeup> wakeup;  // only with Timing::immediate
  };

  void start(Rank rank, const Transfer& transfer, bool sends);
  void move(std::size_t ready_index, std::size_t most);
  void report(std::size_t index);
  void deliverAll();
  void requirePeers(Rank rank) const;
  void close(Rank rank);

  const Timing timing_;
  mutable std::mutex mutex_;
  std::vector<Port> ports_;
  std::map<std::tuple<Rank, Rank, Channel>, Pipe> pipes_;
  std::vector<Pipe*> ready_;
  std::vector<std::pair<Rank, std::uint32_t>> unreported_;
  bool any_closed_ = false;
};

}  // namespace papilio::slices::testing
