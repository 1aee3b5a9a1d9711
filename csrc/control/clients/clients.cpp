#include "control/clients/clients.hpp"

#include <algorithm>

#include "control/descriptors.hpp"
#include "control/link/tcp.hpp"

namespace papilio::control {

namespace {

constexpr std::size_t kClientReadAhead = 512 << 10;
constexpr std::size_t kClientWriteAhead = 64 << 10;
constexpr std::size_t kMostUnsentToClient = 8 << 20;
// The ranks of one host share a ticket, and each may still have a broken connection.
constexpr std::ptrdiff_t kMostClientsPerTicket = 64;

}  // namespace

void ClientInbox::put(ClientEvent event) {
  const std::lock_guard lock(mutex_);
  unread_.push_back(std::move(event));
  changed_.notify_one();
}

std::vector<ClientEvent> ClientInbox::take(Duration limit) {
  std::unique_lock lock(mutex_);
  changed_.wait_for(lock, limit, [this] { return !unread_.empty(); });
  return std::exchange(unread_, {});
}

Clients::Clients(Site& site) : site_(site) { site_.config.access->clients = this; }

Clients::~Clients() { site_.config.access->clients = nullptr; }

const char* Clients::whyRefused(Connection& connection) const {
  const tls::Member& member = connection.session().peer();
  if (site_.isRevoked(member)) {
    // A miner reads the code in brackets, and stops calling.
    return "[final] the job's owner has revoked this invitation; ask for a new one";
  }
  if (!open_) return "it does not train with DiLoCo yet";
  // Before it is open, this validator may not have heard of a release.
  static const std::string wrong_key = "[final] " + std::string(kBoundElsewhere);
  if (site_.hasWrongKey(member)) return wrong_key.c_str();
  if (!member.ticket.miner || connection.nested())
    return "it serves only miners that call directly";
  if (isReservedDescriptor(connection.socket().native_handle())) {
    return "it has no file descriptors left";
  }
  const auto same_ticket = [&](const auto& entry) {
    return entry.second.connection->session().peer().ticket.serial == member.ticket.serial;
  };
  const bool many = std::ranges::count_if(clients_, same_ticket) >= kMostClientsPerTicket;
  return many ? "this invitation has too many connections" : nullptr;
}

void Clients::answer(const ConnectionPtr& connection, ByteView message) {
  if (const char* why = whyRefused(*connection)) {
    connection->send(Kind::refusal, std::as_bytes(std::span(std::string_view(why))));
    return connection->close();
  }
  const ClientId id = ++last_;
  clients_.emplace(id, Client{connection});
  tuneForInternet(connection->socket().native_handle(), site_.config.congestion);
  connection->limitFrames(kMaxMailBytes);
  connection->handOver(
      [this, id](Kind kind, ByteView body) {
        kind == Kind::client ? onMessage(id, body, std::nullopt) : close(id);
      },
      [this, id](std::error_code, bool) { close(id); });
  connection->onWritten([this, id] { write(id); });
  onMessage(id, message, connection->session().peer());
}

void Clients::onMessage(ClientId id, ByteView message, std::optional<tls::Member> member) {
  Client& client = clients_.at(id);
  if (site_.isBarred(client.connection->session().peer())) return close(id);
  client.unread_bytes += sizeof(ClientEvent) + message.size();
  const bool pauses = client.unread_bytes > kClientReadAhead;
  if (pauses) client.connection->pause();
  std::string text(reinterpret_cast<const char*>(message.data()), message.size());
  site_.config.access->client_inbox.put(
      {id, realTime(), std::move(text), std::move(member), pauses});
}

void Clients::setOpen(bool open) {
  open_ = open;
  while (!open && !clients_.empty()) close(clients_.begin()->first);
}

void Clients::send(ClientId client, std::string message) {
  const auto found = clients_.find(client);
  if (found == clients_.end()) return;
  found->second.unsent_bytes += message.size();
  found->second.unsent.push_back(std::move(message));
  found->second.unsent_bytes > kMostUnsentToClient ? close(client) : write(client);
}

void Clients::write(ClientId id) {
  Client& client = clients_.at(id);
  while (!client.unsent.empty() && client.connection->backlog() < kClientWriteAhead) {
    client.connection->send(Kind::client, std::as_bytes(std::span(client.unsent.front())));
    client.unsent_bytes -= client.unsent.front().size();
    client.unsent.pop_front();
  }
}

void Clients::resume(ClientId client) {
  const auto found = clients_.find(client);
  if (found == clients_.end()) return;
  found->second.unread_bytes = 0;
  const ConnectionPtr connection = found->second.connection;  // a handler may end the client
  connection->resume();
}

void Clients::close(ClientId client) {
  const auto entry = clients_.extract(client);
  if (entry.empty()) return;
  entry.mapped().connection->close();
  site_.config.access->client_inbox.put({client, realTime(), std::nullopt, std::nullopt, false});
}

}  // namespace papilio::control
