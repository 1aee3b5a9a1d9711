// What links offer outside the engine: discovery, messages between processes that share no group,
// revocations, bindings and measurements.
#pragma once

#include <condition_variable>
#include <deque>
#include <functional>
#include <map>
#include <mutex>
#include <optional>
#include <string>
#include <vector>

#include "control/clients/service.hpp"
#include "core/time.hpp"
#include "tls/identity.hpp"

namespace papilio::control {

inline constexpr std::size_t kMaxMailBytes = 1 << 20;
inline constexpr std::size_t kEndedLinksKept = 256;

using Bindings = std::map<std::uint64_t, std::optional<tls::Key>>;  // by serial number

struct LinkInfo {
  std::string record;
  std::string state;  // connecting, up, interrupted or ended
  std::string why;    // the last failure
  bool relayed = false;
  std::string address;   // at which this process has reached the peer
  std::string observed;  // the peer's IP address on a direct connection
  std::vector<std::string> addresses;
  Duration round_trip{};
  bool measuring = false;       // round_trip is provisional
  std::uint64_t delivered = 0;  // bytes of the data channel that have reached the next host
  std::uint64_t received = 0;   // bytes that the data channel has read, including test data
  std::optional<tls::Member> member;
};

struct Introduction {
  std::string record;  // empty after a failure
  std::string why;
  bool refused = false;  // somebody has answered, but does not accept this process
};

// All calls need the drive lock, and throw std::invalid_argument for a malformed record or address.
class LinkService {
 public:
  virtual ~LinkService() = default;
  // Finds out which member listens at "ip:port", and starts a link to it.
  virtual void introduce(const std::string& address,
                         std::function<void(const Introduction&)> done) = 0;
  // Starts a link unless there is one. Returns false if the link has ended, however long ago.
  virtual bool meet(const std::string& record) = 0;
  // The open links, and the kEndedLinksKept that have ended last.
  virtual std::vector<LinkInfo> list() const = 0;
  virtual std::string seenAs() const = 0;
  // Returns false if the link has ended or too much is queued.
  virtual bool post(const std::string& record, tls::ByteView mail) = 0;
  virtual void revoke(const std::vector<std::uint64_t>& serials) = 0;
  virtual void declareEnded(const std::string& record) = 0;
  // Sends test data as fast as the network takes it.
  virtual void flood(const std::string& record, Duration duration) = 0;
  // Refuses all other keys with these invitations from now on. No key releases an invitation.
  virtual void bind(const Bindings& changed) = 0;
};

// The mail that has arrived. Thread-safe.
class Mailbox {
 public:
  struct Mail {
    std::string sender;
    std::string content;
  };
  void put(Mail mail);  // drops it if too much is unread
  // Throws std::runtime_error after close().
  std::optional<Mail> take(Duration limit);
  void close();

 private:
  std::mutex mutex_;
  std::condition_variable changed_;
  std::deque<Mail> unread_;
  std::size_t bytes_ = 0;
  bool closed_ = false;
};

struct LinkAccess {
  LinkService* service = nullptr;  // while the control plane exists
  Mailbox mailbox;
  ClientService* clients = nullptr;  // while the control plane exists
  ClientInbox client_inbox;
};

// The congestion control that a socket has after it has asked for `wanted`.
std::string congestionControl(const std::string& wanted);

}  // namespace papilio::control
