// HMAC-SHA256, for entries in the store.
#pragma once

#include <array>
#include <cstddef>
#include <span>

namespace papilio::control {

inline constexpr std::size_t kMacBytes = 32;
using Mac = std::array<std::byte, kMacBytes>;

// Throws std::runtime_error if OpenSSL cannot compute it.
Mac hmac(std::span<const std::byte> secret, std::span<const std::byte> message);

// Compares in a time that does not depend on the contents.
bool sameMac(std::span<const std::byte> expected, std::span<const std::byte> received);

}  // namespace papilio::control
