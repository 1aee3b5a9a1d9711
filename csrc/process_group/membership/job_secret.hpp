// The job's secret, and store entries that are signed with it. The store authenticates nobody.
#pragma once

#include <torch/csrc/distributed/c10d/Store.hpp>

#include <optional>
#include <string>

namespace papilio::pg {

class JobSecret {
 public:
  // Takes the secret from the environment. If there is none, the first process to come draws one
  // and leaves it in the store. Throws Python's ValueError for a file that cannot be read.
  explicit JobSecret(c10d::Store& store);
  JobSecret();        // a random one, for a process that shares no store with its peers
  bool weak() const;  // it has passed through the store, or is short enough to be guessed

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
  std::string origin_ = "PAPILIO_SECRET or its file";
};

}  // namespace papilio::pg
