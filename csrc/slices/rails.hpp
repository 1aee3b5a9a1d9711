// A *rail* connects the cards of the GPUs that have the same position in their hosts. Many fabrics
// have no link between two rails. Ranks whose GPUs have different positions, as after the loss of a
// rank, therefore meet on the rail of one of them.
#pragma once

#include <functional>
#include <map>
#include <memory>

#include "engine/descriptor.hpp"
#include "slices/plan.hpp"
#include "slices/route.hpp"

namespace papilio::slices {

using Rail = std::uint8_t;

// Both ranks get the same answer. The rank of the smaller node changes its rail, so that complete
// hosts keep the cards beside their GPUs.
Rail commonRail(const Plan& plan, Rail own, Rank peer, Rail of_peer);

// Reaches each peer through a route on their common rail.
class RailRoutes final : public Route {
 public:
  using Open = std::function<std::unique_ptr<AddressedRoute>(Rail rail)>;

  // Opens one route for each rail that a peer has in `common`.
  RailRoutes(const std::map<Rank, Rail>& common, const Open& open);

  AddressedRoute& to(Rank peer) const { return *by_peer_.at(peer); }

  Place place() const override { return by_rail_.begin()->second->place(); }
  void send(const Lease& slab, const Transfer& transfer) override {
    to(transfer.peer).send(slab, transfer);
  }
  void receive(const Lease& slab, const Transfer& transfer) override {
    to(transfer.peer).receive(slab, transfer);
  }
  void poll(std::vector<std::uint32_t>& ended) override;
  int arm() override;
  std::uint64_t progress() const override;

 private:
  std::map<Rail, std::unique_ptr<AddressedRoute>> by_rail_;
  std::map<Rank, AddressedRoute*> by_peer_;
  engine::Descriptor events_;  // of all routes, if there are several
};

}  // namespace papilio::slices
