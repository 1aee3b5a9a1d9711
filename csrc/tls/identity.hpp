// The chain of trust. The job's owner signs a ticket, and the ticket's key signs a member's key, so
// a member can join while the owner is offline. Invitations store tickets, so their format is
// fixed.
#pragma once

#include <cstdint>
#include <optional>
#include <string>

#include "tls/keys.hpp"

namespace papilio::tls {

inline constexpr std::size_t kMaxNameBytes = 64;

struct Ticket {
  Key key{};
  std::uint64_t serial = 0;
  std::uint16_t first_slot = 0;
  std::uint16_t slots = 0;
  // A stored ticket of version 1 lacks these two.
  bool miner = false;
  std::string name{};
};

Bytes issueTicket(const Key& owner_seed, const Ticket& ticket);
// Returns nullopt unless that owner has issued it.
std::optional<Ticket> readTicket(const Key& owner, ByteView bytes);

// What a process needs to authenticate itself and its peers.
struct Identity {
  Key owner{};
  Key seed{};
  Bytes proof;  // the ticket, followed by its signature of the member's key
  bool miner = false;
};

// Throws std::invalid_argument if the ticket does not belong to the owner and to `ticket_seed`.
Identity makeIdentity(const Key& owner, ByteView ticket, const Key& ticket_seed, const Key& seed);
// Without an invitation, each process derives the owner's key from the secret and admits itself.
Identity identityFromSecret(ByteView secret);

// An authenticated peer.
struct Member {
  Key key{};
  Ticket ticket;
};

std::optional<Member> checkProof(const Key& owner, const Key& key, ByteView proof);

}  // namespace papilio::tls
