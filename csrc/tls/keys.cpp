#include "tls/keys.hpp"

#include <openssl/rand.h>

#include <algorithm>
#include <string_view>

#include "tls/openssl.hpp"

namespace papilio::tls {

namespace {

Key digest(std::string_view purpose, ByteView bytes) {
  std::string text(purpose);
  text.append(reinterpret_cast<const char*>(bytes.data()), bytes.size());
  Key hash{};
  require(EVP_Digest(text.data(), text.size(), out(hash), nullptr, EVP_sha256(), nullptr) == 1,
          "compute SHA-256");
  return hash;
}

auto privateExchangeKey(const Key& seed) {
  return own(EVP_PKEY_new_raw_private_key(EVP_PKEY_X25519, nullptr, in(seed), seed.size()),
             EVP_PKEY_free);
}

Key publicPart(const EVP_PKEY* pair) {
  Key key{};
  std::size_t size = key.size();
  require(EVP_PKEY_get_raw_public_key(pair, out(key), &size) == 1, "derive a public key");
  return key;
}

}  // namespace

Key randomSeed() {
  Key seed{};
  require(RAND_priv_bytes(out(seed), static_cast<int>(seed.size())) == 1, "draw random numbers");
  return seed;
}

Key seedFromSecret(ByteView secret) { return digest("papilio owner 1:", secret); }

Key publicKey(const Key& seed) { return publicPart(privateKey(seed).get()); }

KeyHash hashOf(const Key& key) {
  KeyHash hash{};
  std::copy_n(digest("papilio key 1:", key).begin(), hash.size(), hash.begin());
  return hash;
}

Signature sign(const Key& seed, ByteView message) {
  const auto key = privateKey(seed);
  const auto context = own(EVP_MD_CTX_new(), EVP_MD_CTX_free);
  Signature signature{};
  std::size_t size = signature.size();
  require(
      EVP_DigestSignInit(context.get(), nullptr, nullptr, nullptr, key.get()) == 1 &&
          EVP_DigestSign(context.get(), out(signature), &size, in(message), message.size()) == 1,
      "sign with Ed25519");
  return signature;
}

bool verify(const Key& key, ByteView message, ByteView signature) {
  const auto loaded = own(
      EVP_PKEY_new_raw_public_key(EVP_PKEY_ED25519, nullptr, in(key), key.size()), EVP_PKEY_free);
  const auto context = own(EVP_MD_CTX_new(), EVP_MD_CTX_free);
  const bool valid =
      EVP_DigestVerifyInit(context.get(), nullptr, nullptr, nullptr, loaded.get()) == 1 &&
      EVP_DigestVerify(context.get(), in(signature), signature.size(), in(message),
                       message.size()) == 1;
  ERR_clear_error();
  return valid;
}

Key exchangeKey(const Key& seed) { return publicPart(privateExchangeKey(seed).get()); }

std::optional<Key> sharedKey(const Key& seed, const Key& peer) {
  const auto mine = privateExchangeKey(seed);
  const auto theirs = own(
      EVP_PKEY_new_raw_public_key(EVP_PKEY_X25519, nullptr, in(peer), peer.size()), EVP_PKEY_free);
  const auto context = own(EVP_PKEY_CTX_new(mine.get(), nullptr), EVP_PKEY_CTX_free);
  require(EVP_PKEY_derive_init(context.get()) == 1, "exchange keys with X25519");
  Key shared{};
  std::size_t size = shared.size();
  const bool is_valid = EVP_PKEY_derive_set_peer(context.get(), theirs.get()) == 1 &&
                        EVP_PKEY_derive(context.get(), out(shared), &size) == 1;
  ERR_clear_error();
  return is_valid ? std::optional(shared) : std::nullopt;
}

}  // namespace papilio::tls
