#include "process_group/membership/job_secret.hpp"

#include <pybind11/pybind11.h>
#include <torch/csrc/distributed/c10d/PrefixStore.hpp>

#include <algorithm>
#include <array>
#include <random>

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

// From the user's variables; empty: there is none. Throws Python's ValueError.
std::string givenSecret() {
  const pybind11::gil_scoped_acquire gil;
  const auto secret_module = pybind11::module_::import("papilio._backend.runtime._secret");
  return secret_module.attr("given")().cast<std::string>();
}

std::string drawnSecret(c10d::Store& store) {
  // Groups have a store of their own inside the job's, and processes meet in several of them.
  auto* inner = dynamic_cast<c10d::PrefixStore*>(&store);
  const auto whole = inner != nullptr ? inner->getUnderlyingNonPrefixStore() : nullptr;
  return (whole ? *whole : store).compareSet("papilio/secret", std::string(), randomHex());
}

}  // namespace

JobSecret::JobSecret() : value_(randomHex()) {}

bool JobSecret::weak() const { return origin_ == "the store" || value_.size() < 20; }

JobSecret::JobSecret(c10d::Store& store) : value_(givenSecret()) {
  if (!value_.empty()) return;
  value_ = drawnSecret(store);
  origin_ = "the store";
}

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
