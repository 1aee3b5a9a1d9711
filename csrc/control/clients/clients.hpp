#pragma once

#include <deque>
#include <map>

#include "control/clients/service.hpp"
#include "control/link/site.hpp"

namespace papilio::control {

class Clients final : public ClientService {
 public:
  explicit Clients(Site& site);
  ~Clients() override;
  Clients(const Clients&) = delete;
  Clients& operator=(const Clients&) = delete;

  // Takes an authenticated connection, with its first message.
  void answer(const ConnectionPtr& connection, ByteView message);

  void setOpen(bool open) override;
  void send(ClientId client, std::string message) override;
  void resume(ClientId client) override;
  void close(ClientId client) override;

 private:
  struct Client {
    ConnectionPtr connection;
    std::deque<std::string> unsent{};
    std::size_t unsent_bytes = 0;
    std::size_t unread_bytes = 0;  // since the last resume()
  };

  const char* whyRefused(Connection& connection) const;
  void onMessage(ClientId id, ByteView message, std::optional<tls::Member> member);
  void write(ClientId id);

  Site& site_;
  std::map<ClientId, Client> clients_;
  ClientId last_ = 0;
  bool open_ = false;
};

}  // namespace papilio::control
