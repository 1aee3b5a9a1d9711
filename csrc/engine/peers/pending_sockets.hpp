// Matches the calls of Group::openSocket() with the sockets that the control plane opens to one
// peer. Either can come first. Dropping a request breaks its promise, and dropping a socket closes
// it. The thread that holds the drive lock owns this state.
#pragma once

#include <cstdint>
#include <future>
#include <list>
#include <optional>
#include <vector>

#include "core/time.hpp"
#include "engine/descriptor.hpp"

namespace papilio::engine {

class PendingSockets {
 public:
  // Beyond so many requests and parked sockets together, the oldest one is dropped.
  static constexpr std::size_t kMaxEntries = 64;

  // Returns whether the request waits for a socket. It is dropped if its key is requested already.
  bool request(Time now, std::uint64_t key, std::promise<Descriptor> promise);
  // Answers the request with that key, or parks the socket in place of an older one.
  void onSocket(Time now, std::uint64_t key, Descriptor socket);
  std::vector<std::uint64_t> requestedKeys() const;
  void dropExpired(Time now);  // whatever has waited for kSocketLimit
  void clear() { entries_.clear(); }

 private:
  struct Entry {
    std::uint64_t key = 0;
    Time since{};
    std::optional<std::promise<Descriptor>> promise{};  // of a request
    Descriptor socket{};                                // if it is parked
  };

  void add(Entry entry);

  std::list<Entry> entries_;  // oldest first
};

}  // namespace papilio::engine
