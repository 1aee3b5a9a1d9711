// The RDMA routes between GPU hosts. UCX's rendezvous moves each piece between two registered slabs
// without a copy. The receiver reads it, so no peer writes into this process.
#pragma once

#include <memory>
#include <optional>
#include <string>

#include "engine/transport.hpp"
#include "slices/route.hpp"

namespace papilio::ucx {

struct RendezvousConfig {
  Rank me;
  slices::Place place;
  std::string gpu;  // its PCI address
  // Uses UCX's TCP on this route instead of a card. That is slow, and serves to test the rest.
  std::optional<engine::Route> over_tcp{};
  std::uint8_t rail = 0;  // the route takes the cards of the GPU at this position in the host
};

// The position of the GPU at that PCI address among those of its host.
std::uint8_t railOf(const std::string& gpu);

// The calling thread must have the GPU's context. Throws std::runtime_error with the obstacle.
std::unique_ptr<slices::AddressedRoute> makeRendezvousRoute(const RendezvousConfig& config);

// Why this process cannot use an RDMA card, or an empty string.
std::string obstacleToRendezvous();
// Whether this host has an active RDMA port that the user has not ruled out.
bool hasWantedCard();
// Whether PAPILIO_UCX_NET_DEVICES names network interfaces, which only UCX's TCP honours.
bool userHasChosenInterfaces();

}  // namespace papilio::ucx
