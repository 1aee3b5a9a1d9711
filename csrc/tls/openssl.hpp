// Ownership and error handling for calls to OpenSSL.
#pragma once

#include <openssl/err.h>
#include <openssl/evp.h>

#include <memory>
#include <stdexcept>
#include <string>

#include "tls/keys.hpp"

namespace papilio::tls {

inline void require(bool success, const char* what) {
  if (success) return;
  ERR_clear_error();
  throw std::runtime_error(
      std::string("papilio cannot authenticate its peers because OpenSSL failed to ") + what +
      "; check the providers in this host's OpenSSL configuration (OPENSSL_CONF)");
}

template <class T>
std::unique_ptr<T, void (*)(T*)> own(T* object, void (*release)(T*)) {
  require(object != nullptr, "create a key, a certificate or a session");
  return {object, release};
}

inline const unsigned char* in(ByteView bytes) {
  return reinterpret_cast<const unsigned char*>(bytes.data());
}
inline unsigned char* out(std::span<std::byte> bytes) {
  return reinterpret_cast<unsigned char*>(bytes.data());
}

inline auto privateKey(const Key& seed) {
  return own(EVP_PKEY_new_raw_private_key(EVP_PKEY_ED25519, nullptr, in(seed), seed.size()),
             EVP_PKEY_free);
}

}  // namespace papilio::tls
