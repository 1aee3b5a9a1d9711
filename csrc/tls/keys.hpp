// Ed25519 keys and signatures, and X25519. All functions throw std::runtime_error if OpenSSL fails.
#pragma once

#include <array>
#include <cstddef>
#include <optional>
#include <span>
#include <vector>

namespace papilio::tls {

using Bytes = std::vector<std::byte>;
using ByteView = std::span<const std::byte>;
using Key = std::array<std::byte, 32>;  // a public key, or the seed of a private key
using KeyHash = std::array<std::byte, 16>;
using Signature = std::array<std::byte, 64>;

Key randomSeed();
Key seedFromSecret(ByteView secret);
Key publicKey(const Key& seed);
KeyHash hashOf(const Key& key);
Signature sign(const Key& seed, ByteView message);
bool verify(const Key& key, ByteView message, ByteView signature);

Key exchangeKey(const Key& seed);  // the public one
// Returns nullopt if the peer's key is invalid.
std::optional<Key> sharedKey(const Key& seed, const Key& peer);

}  // namespace papilio::tls
