// Carries pieces between the slabs of two ranks. One thread at a time uses a route, and a failure
// throws std::runtime_error. Its destructor ends all transfers, or else keeps their slab.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "core/ids.hpp"
#include "slices/blocks.hpp"

namespace papilio::slices {

// Sends and receives between two ranks match in their order within a channel, so pieces need no
// headers. With one channel, a contribution for which its receiver has no room yet would hold up
// the result that makes room.
enum class Channel : std::uint8_t { contributions, results };
inline constexpr std::size_t kChannels = 2;

struct Transfer {
  Rank peer;
  Channel channel;
  std::span<std::byte> memory;  // within the slab, and not empty
  std::uint32_t token;
};

class Route {
 public:
  virtual ~Route() = default;

  virtual Place place() const = 0;  // of its slabs
  virtual void send(const Lease& slab, const Transfer& transfer) = 0;
  virtual void receive(const Lease& slab, const Transfer& transfer) = 0;
  // Starts the transfers that were posted, and appends the tokens of those that have ended.
  virtual void poll(std::vector<std::uint32_t>& ended) = 0;
  // Returns -1 if poll() has work now. Otherwise it returns a descriptor that becomes readable at
  // the latest when all transfers with one token have ended.
  virtual int arm() = 0;
  // Changes whenever bytes move, even within a piece.
  virtual std::uint64_t progress() const = 0;
};

// A route that makes its own connections.
class AddressedRoute : public Route {
 public:
  virtual std::vector<std::byte> address() const = 0;
  virtual void connect(Rank peer, std::span<const std::byte> address) = 0;
};

}  // namespace papilio::slices
