#include "tls/identity.hpp"

#include <stdexcept>

#include "core/bytes.hpp"
#include "core/contributor_set.hpp"

namespace papilio::tls {

namespace {

constexpr std::uint8_t kPlainTicket = 1, kTicketWithRole = 2;  // versions
constexpr std::string_view kTicketPurpose = "papilio ticket:";
constexpr std::string_view kMemberPurpose = "papilio member:";

Bytes joined(ByteView first, ByteView second) {
  ByteWriter writer;
  writer.writeBytes(first);
  writer.writeBytes(second);
  return writer.take();
}

// The prefix keeps a signature from being valid for another purpose.
Bytes statement(std::string_view purpose, ByteView content) {
  return joined(std::as_bytes(std::span(purpose)), content);
}

ByteView withoutSignature(ByteView bytes) { return bytes.first(bytes.size() - sizeof(Signature)); }

}  // namespace

Bytes issueTicket(const Key& owner_seed, const Ticket& ticket) {
  ByteWriter writer;
  writer.write(kTicketWithRole);
  writer.write(ticket.key);
  writer.write(ticket.serial);
  writer.write(ticket.first_slot);
  writer.write(ticket.slots);
  writer.write(static_cast<std::uint8_t>(ticket.miner));
  writer.writeText(ticket.name, kMaxNameBytes);
  return joined(writer.view(), sign(owner_seed, statement(kTicketPurpose, writer.view())));
}

std::optional<Ticket> readTicket(const Key& owner, ByteView bytes) {
  ByteReader reader(bytes);
  const auto version = reader.read<std::uint8_t>();
  if (version != kPlainTicket && version != kTicketWithRole) return std::nullopt;
  Ticket ticket{reader.read<Key>(), reader.read<std::uint64_t>(), reader.read<std::uint16_t>(),
                reader.read<std::uint16_t>()};
  if (version == kTicketWithRole) {
    ticket.miner = reader.read<std::uint8_t>() != 0;
    ticket.name = reader.readText(kMaxNameBytes);
  }
  const auto signature = reader.read<Signature>();
  const bool valid = reader.exhausted() &&
                     verify(owner, statement(kTicketPurpose, withoutSignature(bytes)), signature);
  return valid ? std::optional(ticket) : std::nullopt;
}

Identity makeIdentity(const Key& owner, ByteView ticket, const Key& ticket_seed, const Key& seed) {
  const auto read = readTicket(owner, ticket);
  if (!read || read->key != publicKey(ticket_seed)) {
    throw std::invalid_argument(
        "papilio: the invitation's ticket is not signed by the job's owner; ask for a new one");
  }
  return {owner, seed,
          joined(ticket, sign(ticket_seed, statement(kMemberPurpose, publicKey(seed)))),
          read->miner};
}

Identity identityFromSecret(ByteView secret) {
  const Key owner_seed = seedFromSecret(secret);
  const Key owner = publicKey(owner_seed);
  return makeIdentity(owner, issueTicket(owner_seed, {owner, 0, 0, kMaxRanks}), owner_seed,
                      randomSeed());
}

std::optional<Member> checkProof(const Key& owner, const Key& key, ByteView proof) {
  if (proof.size() < sizeof(Signature)) return std::nullopt;
  const auto ticket = readTicket(owner, withoutSignature(proof));
  if (!ticket ||
      !verify(ticket->key, statement(kMemberPurpose, key), proof.last(sizeof(Signature)))) {
    return std::nullopt;
  }
  return Member{key, *ticket};
}

}  // namespace papilio::tls
