// Keys, tickets and TLS sessions, without sockets.
#include <gtest/gtest.h>
#include <openssl/evp.h>

#include <algorithm>

#include "control/mac.hpp"
#include "tls/session.hpp"

namespace papilio::tls {
namespace {

Identity invited(const Key& owner, std::uint64_t serial) {
  const Key ticket = randomSeed();
  return makeIdentity(publicKey(owner), issueTicket(owner, {publicKey(ticket), serial, 3, 2}),
                      ticket, randomSeed());
}

struct Ends {
  Session dialer, listener;
  Ends(const Identity& first, const Identity& second, std::uint64_t per_key = Session::kBytesPerKey)
      : dialer(Context(first), Role::dialer, per_key), listener(Context(second), Role::listener) {
    for (int flight = 0; flight < 3; ++flight) {
      Bytes there, back, ignored;
      dialer.encrypt({}, there);
      listener.decrypt(there, ignored);
      listener.encrypt({}, back);
      dialer.decrypt(back, ignored);
    }
  }
};

TEST(Tls, MembersOfOneJobLearnEachOthersTickets) {
  const Key owner = randomSeed();
  const Identity anna = invited(owner, 7);
  const Ends ends(anna, invited(owner, 8));
  ASSERT_TRUE(ends.dialer.established() && ends.listener.established());
  EXPECT_EQ(ends.listener.peer().key, publicKey(anna.seed));
  EXPECT_EQ(ends.listener.peer().ticket.serial, 7u);
  EXPECT_EQ(ends.dialer.peer().ticket.serial, 8u);
  EXPECT_EQ(ends.dialer.peer().ticket.first_slot, 3);
}

TEST(Tls, AnotherOwnersTicketAndACopiedProofAreRefusedInBothRoles) {
  const Key owner = randomSeed();
  const Identity member = invited(owner, 1);
  Identity outsider = invited(randomSeed(), 1);
  outsider.owner = member.owner;  // it would accept the member
  for (const Identity& other : {outsider, Identity{member.owner, randomSeed(), member.proof}}) {
    const Ends incoming(other, member), outgoing(member, other);
    EXPECT_FALSE(incoming.listener.established() || outgoing.dialer.established());
    EXPECT_TRUE(incoming.listener.foreign() && incoming.dialer.foreign());
    EXPECT_TRUE(outgoing.listener.foreign() && outgoing.dialer.foreign());
  }
}

TEST(Tls, EveryChangedOrMissingByteOfAProofIsNoticed) {
  const Identity member = invited(randomSeed(), 1);
  const Key key = publicKey(member.seed);
  ASSERT_TRUE(checkProof(member.owner, key, member.proof));
  for (std::size_t at = 0; at < member.proof.size(); ++at) {
    Bytes changed = member.proof;
    changed[at] ^= std::byte{1};
    EXPECT_FALSE(checkProof(member.owner, key, changed)) << at;
    EXPECT_FALSE(checkProof(member.owner, key, std::span(member.proof).first(at))) << at;
  }
}

TEST(Tls, DataIsHiddenAndProtectedAcrossKeyUpdates) {
  const Identity member = invited(randomSeed(), 1);
  Ends ends(member, member, 2500);
  const Bytes text(1000, std::byte{'x'});
  std::vector<std::size_t> sizes;
  Bytes wire, plain;
  for (int i = 0; i < 6; ++i) {
    ends.dialer.encrypt(text, wire);
    sizes.push_back(wire.size());
    EXPECT_TRUE(std::ranges::search_n(wire, 8, std::byte{'x'}).empty());
    ASSERT_TRUE(ends.listener.decrypt(std::exchange(wire, {}), plain));
    EXPECT_EQ(std::exchange(plain, {}), text);
  }
  EXPECT_GT(sizes[2], sizes[1]) << "the key update is a message of its own";
  ends.dialer.encrypt(text, wire);
  wire[500] ^= std::byte{1};
  EXPECT_FALSE(ends.listener.decrypt(wire, plain));
  EXPECT_TRUE(plain.empty());
}

// A key or a MAC that OpenSSL has not computed is all zeros, which a stranger could guess.
TEST(Tls, NobodyIsAcceptedWhenOpenSslFails) {
  const Bytes secret(8);
  ASSERT_EQ(EVP_set_default_properties(nullptr, "provider=missing"), 1);
  EXPECT_THROW(identityFromSecret(secret), std::runtime_error);
  EXPECT_THROW(control::hmac(secret, secret), std::runtime_error);
  ASSERT_EQ(EVP_set_default_properties(nullptr, ""), 1);
}

}  // namespace
}  // namespace papilio::tls
