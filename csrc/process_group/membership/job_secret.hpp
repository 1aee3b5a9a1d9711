// The job's secret, and store entries that are signed with it. The store authenticates nobody.
#pragma once

#include <optional>
#include <string>

namespace papilio::pg {

class JobSecret {
 public:
  // papilio/_membership/store/secret.py obtains both.
  JobSecret(std::string value, std::string origin);
  JobSecret();        // a random one, for a process that shares no store with its peers
  bool weak() const;  // it comes from an unauthenticated key exchange, or is short

  const std::string& value() const { return value_; }
  const std::string& origin() const { return origin_; }  // for error messages

  // Returns the entry to store under `key`: an HMAC of key and content, followed by the content.
  std::string sign(const std::string& key, const std::string& content) const;
  // Returns the content, or nullopt unless sign() made the entry with this secret and this key.
  std::optional<std::string> verify(const std::string& key, const std::string& entry) const;
  // The content of an entry that did not verify. It may only be used to explain the failure.
  static std::string unverified(const std::string& entry);

 private:
  std::string value_;
  std::string origin_;
};

}  // namespace papilio::pg
