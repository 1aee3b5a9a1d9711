#include "process_group/membership/job_secret.hpp"

#include <algorithm>
#include <array>
#include <cstdio>
#include <random>
#include <utility>

#include "control/mac.hpp"

namespace papilio::pg {

namespace {

constexpr std::size_t kSignatureSize = 2 * control::kMacBytes;  // hexadecimal digits

std::string randomHex() {
  std::random_device device;
  std::string out;
  for (int i = 0; i < 8; ++i) {
    std::array<char, 9> text{};
    std::snprintf(text.data(), text.size(), "%08x", device());
    out += text.data();
  }
  return out;
}

}  // namespace

JobSecret::JobSecret() : value_(randomHex()) {}

JobSecret::JobSecret(std::string value, std::string origin)
    : value_(std::move(value)), origin_(std::move(origin)) {}

bool JobSecret::weak() const { return !origin_.starts_with("PAPILIO_") || value_.size() < 20; }

std::string JobSecret::sign(const std::string& key, const std::string& content) const {
  const std::string message = "store " + std::to_string(key.size()) + " " + key + content;
  std::string signature;
  for (const std::byte byte :
       control::hmac(std::as_bytes(std::span(value_)), std::as_bytes(std::span(message)))) {
    constexpr std::string_view kDigits = "0123456789abcdef";
    signature += kDigits[std::to_integer<unsigned>(byte) / 16];
    signature += kDigits[std::to_integer<unsigned>(byte) % 16];
  }
  return signature + content;
}

std::optional<std::string> JobSecret::verify(const std::string& key,
                                             const std::string& entry) const {
  std::string content = unverified(entry);
  const std::string expected = sign(key, content);
  if (!control::sameMac(std::as_bytes(std::span(expected)), std::as_bytes(std::span(entry)))) {
    return std::nullopt;
  }
  return content;
}

std::string JobSecret::unverified(const std::string& entry) {
  return entry.substr(std::min(entry.size(), kSignatureSize));
}

}  // namespace papilio::pg
