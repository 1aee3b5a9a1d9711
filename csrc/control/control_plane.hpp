// Control plane over TCP: one authenticated connection per pair of processes, and the place where
// the progress thread sleeps.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "control/addresses.hpp"
#include "control/link/service.hpp"
#include "core/time.hpp"
#include "engine/control_plane.hpp"

namespace papilio::control {

struct Config {
  engine::PeerHello self;              // `address` is filled in from the listener
  std::string listen_address;          // local IP address; empty: all of this host
  std::uint16_t port = 0;              // to listen on; 0: any free one
  std::vector<std::string> addresses;  // of this host, for the others, best first
  std::vector<LocalAddress> outward;   // Reach::outward
  std::string announce;                // "address:port" by which they reach it, before those
  std::vector<std::byte> secret;       // equal for all processes of the job
  bool apart = false;                  // for the record: keepsApart()
  std::string network = networkIdentity();
  std::optional<tls::Identity> identity;  // of an invitation; it replaces the secret
  bool encrypted = false;                 // see Record
  bool exposed = false;
  bool sees_gpu = false;
  std::string version;             // must be equal at both ends of a link
  std::string congestion = "bbr";  // of links over the internet, if the system allows it
  Duration resume_limit = 30min;   // a link ends after so long without a connection
  std::shared_ptr<LinkAccess> access = std::make_shared<LinkAccess>();
  // For the first answer to a call; it doubles with each retry. A listener waits so long for the
  // caller's first bytes, and twelve times as long for the rest.
  Duration handshake_timeout = 5s;
  // A handshake delays the first calls to other peers for so long at most. Its peer may be stopped.
  Duration turn_time = 2s;
  // A peer that no address leads to for so long, and that does not call either, is unreachable. One
  // whose system answers though it does not is not.
  Duration reach_time = 8s;
  Duration call_back_after = 1s;  // to a peer that should have called
  Duration parking_time = 60s;    // for a peer that calls before connect() names it
  std::function<void(const std::string&)> log;
  std::function<void(const std::string&)> warn;
};

// Throws std::runtime_error when the address can not be listened on. All calls are made with the
// drive_lock in hand.
std::unique_ptr<engine::ControlPlane> makeControlPlane(Config config,
                                                       engine::ControlObserver& observer,
                                                       engine::DriveLock& drive_lock);

// Returns a descriptor, or -1 and sets errno.
int openPidfd(int pid);

// Equal for processes that share a kernel and a pid namespace: there pidfd works.
std::string hostIdentity();

// Hash of the host identity of the process that published the record. Throws std::invalid_argument
// for anything that is none.
std::uint64_t hostOf(const std::string& record);
bool seesGpu(const std::string& record);  // throws as above
// Was that process told to share no memory? Throws as above.
bool keepsApart(const std::string& record);
// A link comes up only if the ticket of its peer confirms this. False for an empty record.
bool isMiner(const std::string& record);

// Takes an IP address, with or without a port. Anything else is not public.
bool isPublic(const std::string& address);

struct LinkUse {
  bool any = false;
  bool internet = false;
};
// Which links these processes use among themselves. Empty records are ignored.
LinkUse linkUseOf(const std::vector<std::string>& records);

// The addresses in a record, for people. Throws as above.
std::string placesIn(const std::string& record);

}  // namespace papilio::control
