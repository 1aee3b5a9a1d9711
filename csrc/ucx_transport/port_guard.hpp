// UCX's TCP transport executes the remote writes of whoever connects to it. Each connection
// therefore begins with a token, a signature of the address that was dialed. UCX gets an accepted
// socket only after its token has been verified. See docs/adr/0061-closed-by-default.md.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <span>
#include <string>

namespace papilio::ucx {

using Token = std::array<std::byte, 32>;
using Signer = std::function<Token(std::span<const std::byte> message)>;

// Applies to all workers of this process. Without a signer, only the process itself can connect.
// `announced` is the "address:port" that peers dial instead of a worker's own, or is empty. Throws
// std::runtime_error if it is malformed.
void signConnectionsWith(Signer signer, const std::string& announced);

// The connections that have sent something other than their token.
std::uint64_t refusedConnections();

// Guards the ports that UCX opens on this thread while the object lives. Other users of UCX are not
// affected. Requires loadLibrary(). Throws std::runtime_error if this UCX cannot be guarded.
class PortGuard {
 public:
  PortGuard();
  ~PortGuard();
  PortGuard(const PortGuard&) = delete;
  PortGuard& operator=(const PortGuard&) = delete;
};

}  // namespace papilio::ucx
