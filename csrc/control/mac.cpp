#include "control/mac.hpp"

#include <openssl/crypto.h>
#include <openssl/evp.h>
#include <openssl/hmac.h>

#include <stdexcept>

namespace papilio::control {

Mac hmac(std::span<const std::byte> secret, std::span<const std::byte> message) {
  Mac out{};
  unsigned size = 0;
  // OpenSSL does not accept a null pointer as an empty key.
  const void* key = secret.empty() ? "" : static_cast<const void*>(secret.data());
  const auto* result = HMAC(EVP_sha256(), key, static_cast<int>(secret.size()),
                            reinterpret_cast<const unsigned char*>(message.data()), message.size(),
                            reinterpret_cast<unsigned char*>(out.data()), &size);
  if (result == nullptr || size != kMacBytes) {
    throw std::runtime_error(
        "papilio cannot authenticate its peers because OpenSSL failed to compute HMAC-SHA256; "
        "check the providers in this host's OpenSSL configuration (OPENSSL_CONF)");
  }
  return out;
}

bool sameMac(std::span<const std::byte> expected, std::span<const std::byte> received) {
  return expected.size() == received.size() &&
         CRYPTO_memcmp(expected.data(), received.data(), expected.size()) == 0;
}

}  // namespace papilio::control
