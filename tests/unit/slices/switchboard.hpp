// Connects the meshes of the ranks of one process. Thread-safe.
#pragma once

#include <mutex>
#include <tuple>

#include "slices/mesh.hpp"

namespace papilio::slices::testing {

class Switchboard {
 public:
  // A Unix socket delivers within the sender's system call, so a simulation stays deterministic.
  enum class Kind : std::uint8_t { unix_sockets, loopback_tcp };

  explicit Switchboard(Kind kind) : kind_(kind) {}

  Mesh::OpenSocket openerOf(Rank me);

 private:
  Descriptor take(Rank me, Rank peer, std::uint32_t number);

  const Kind kind_;
  std::mutex mutex_;
  std::map<std::tuple<Rank, Rank, std::uint32_t>, Descriptor> unclaimed_;
};

}  // namespace papilio::slices::testing
