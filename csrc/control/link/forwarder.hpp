// Connects two members that cannot dial each other. The caller sends `forward`, this process sends
// `ring` over its link to the other member, and that member dials in with `pick_up`. After
// `forwarding`, the two run their own TLS session, which this process can neither read nor change.
#pragma once

#include <map>

#include "control/link/site.hpp"

namespace papilio::control {

class Forwarder {
 public:
  explicit Forwarder(Site& site) : site_(site) {}

  // Returns the token for `ring`, or nullopt if the caller or this process has too many
  // connections.
  std::optional<std::uint64_t> hold(const ConnectionPtr& caller, const tls::Key& callee);
  void pickUp(const ConnectionPtr& callee, std::uint64_t token);
  // Closes pairs that are idle or have a barred end.
  void tick(Time now);
  void closeAll();

 private:
  struct Pair {
    ConnectionPtr caller;
    ConnectionPtr callee;
    tls::Key callee_key;
    Time active;
    std::uint64_t bytes = 0;
  };
  bool hasRoomFor(Connection& connection);
  void close(std::uint64_t token);

  Site& site_;
  std::map<std::uint64_t, Pair> pairs_;
  std::uint64_t last_token_ = 0;
  bool warned_ = false;
};

}  // namespace papilio::control
