// The records of ended links, as eight bytes each, so that their processes can never resume.
#pragma once

#include <algorithm>
#include <cstdint>
#include <cstring>
#include <string>
#include <string_view>
#include <vector>

#include "control/mac.hpp"

namespace papilio::control {

class Tombstones {
 public:
  void add(const std::string& record) {
    const std::uint64_t hash = hashOf(record);
    hashes_.insert(std::ranges::lower_bound(hashes_, hash), hash);
  }
  bool contains(const std::string& record) const {
    return !hashes_.empty() && std::ranges::binary_search(hashes_, hashOf(record));
  }

 private:
  // With a weaker hash, a member could make up a record whose tombstone locks another one out.
  static std::uint64_t hashOf(const std::string& record) {
    constexpr std::string_view kPurpose = "papilio tombstone";
    const Mac mac = hmac(std::as_bytes(std::span(kPurpose)), std::as_bytes(std::span(record)));
    std::uint64_t hash = 0;
    std::memcpy(&hash, mac.data(), sizeof hash);
    return hash;
  }

  std::vector<std::uint64_t> hashes_;  // sorted
};

}  // namespace papilio::control
