// Connections of miners that are no ranks (docs/miners.md). They carry opaque messages between a
// miner and the validator's Python code, and nothing resumes after one has ended.
#pragma once

#include <condition_variable>
#include <cstdint>
#include <mutex>
#include <optional>
#include <string>
#include <vector>

#include "core/time.hpp"
#include "tls/identity.hpp"

namespace papilio::control {

using ClientId = std::uint64_t;

struct ClientEvent {
  ClientId client = 0;
  Time arrival{};
  std::optional<std::string> message;  // none if the connection has ended
  std::optional<tls::Member> member;   // only with the first message
  bool paused = false;                 // nothing more is read until resume()
};

// All calls need the drive lock, and ignore unknown clients.
class ClientService {
 public:
  virtual ~ClientService() = default;
  // Clients are refused until the service is open. Closing it ends all connections.
  virtual void setOpen(bool open) = 0;
  // Ends the connection of a client that lets too much pile up.
  virtual void send(ClientId client, std::string message) = 0;
  virtual void resume(ClientId client) = 0;
  virtual void close(ClientId client) = 0;
};

// Thread-safe.
class ClientInbox {
 public:
  void put(ClientEvent event);
  // Returns all unread events, or none after the limit.
  std::vector<ClientEvent> take(Duration limit);

 private:
  std::mutex mutex_;
  std::condition_variable changed_;
  std::vector<ClientEvent> unread_;
};

}  // namespace papilio::control
