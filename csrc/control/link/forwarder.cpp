#include "control/link/forwarder.hpp"

#include <algorithm>

#include "control/descriptors.hpp"
#include "control/link/tcp.hpp"

namespace papilio::control {

namespace {

constexpr std::ptrdiff_t kMostPairsPerTicket = 512;
constexpr Duration kIdleLimit = 10s;  // both ends send heartbeats

}  // namespace

bool Forwarder::hasRoomFor(Connection& connection) {
  if (!isReservedDescriptor(connection.socket().native_handle())) return true;
  if (!std::exchange(warned_, true) && site_.config.warn) {
    site_.config.warn(
        "host " + site_.config.self.host +
        " is running out of file descriptors and forwards no further links, so some members "
        "behind NAT cannot reach each other. Raise its hard limit (ulimit -Hn), or open a port on "
        "more members and pass it as --listen");
  }
  return false;
}

std::optional<std::uint64_t> Forwarder::hold(const ConnectionPtr& caller, const tls::Key& callee) {
  if (!hasRoomFor(*caller)) return std::nullopt;
  const auto same_ticket = [&](const auto& entry) {
    return entry.second.caller->session().peer().ticket.key == caller->session().peer().ticket.key;
  };
  if (site_.config.identity && std::ranges::count_if(pairs_, same_ticket) >= kMostPairsPerTicket) {
    return std::nullopt;
  }
  const std::uint64_t token = ++last_token_;
  pairs_.emplace(token, Pair{caller, nullptr, callee, realTime()});
  caller->handOver(nullptr, [this, token](std::error_code, bool) { close(token); });
  return token;
}

void Forwarder::pickUp(const ConnectionPtr& callee, std::uint64_t token) {
  const auto found = pairs_.find(token);
  if (found == pairs_.end()) return callee->close();
  Pair& pair = found->second;
  if (pair.callee || pair.callee_key != callee->session().peer().key) return callee->close();
  if (!hasRoomFor(*callee)) {
    callee->close();
    return close(token);
  }
  pair.callee = callee;
  callee->handOver(nullptr, [this, token](std::error_code, bool) { close(token); });
  for (const ConnectionPtr& end : {pair.callee, pair.caller}) {
    tuneForInternet(end->socket().native_handle(), site_.config.congestion);
    end->send(Kind::forwarding, {});
  }
  pair.caller->forwardTo(callee);
  callee->forwardTo(pair.caller);
}

void Forwarder::tick(Time now) {
  for (auto next = pairs_.begin(); next != pairs_.end();) {
    auto& [token, pair] = *next++;
    bool barred = site_.isBarred(pair.caller->session().peer());
    if (pair.callee) {
      const std::uint64_t bytes = pair.caller->bytesRead() + pair.callee->bytesRead();
      if (bytes != pair.bytes) pair.active = now;
      site_.counters.forwarded_bytes += bytes - std::exchange(pair.bytes, bytes);
      barred = barred || site_.isBarred(pair.callee->session().peer());
    }
    if (barred || now - pair.active > kIdleLimit) close(token);
  }
}

void Forwarder::close(std::uint64_t token) {
  const auto node = pairs_.extract(token);
  node.mapped().caller->close();
  if (node.mapped().callee) node.mapped().callee->close();
}

void Forwarder::closeAll() {
  while (!pairs_.empty()) close(pairs_.begin()->first);
}

}  // namespace papilio::control
