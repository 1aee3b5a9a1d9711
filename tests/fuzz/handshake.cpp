// No input passes as a hello without its MAC. With the MAC, an accepted hello encodes to the same
// bytes. The transports' addresses inside it are parsed as well.
#include "control/handshake.hpp"

#include <algorithm>
#include <stdexcept>

#include "fuzz/fuzz.hpp"
#include "shm_transport/shm_address.hpp"
#include "ucx_transport/lane_address.hpp"

namespace papilio::fuzz {

namespace {

using control::HelloError, control::Role;
constexpr std::array<std::byte, 4> kSecret{};
constexpr std::array<std::byte, 4> kOtherSecret{std::byte{1}};

Bytes withMac(std::span<const std::byte> body) {
  Bytes message(1 + 2 * control::kNonceBytes);
  message[0] = static_cast<std::byte>(Role::dialer);
  message.insert(message.end(), body.begin(), body.end());
  const auto mac = control::hmac(kSecret, message);
  Bytes out(mac.begin(), mac.end());
  out.insert(out.end(), body.begin(), body.end());
  return out;
}

bool parseDataAddress(const Bytes& address) {
  const shm::Parts parts = shm::split(address);
  if (parts.own) require(shm::join(parts.own, parts.other_lane) == address);
  try {
    require(std::ranges::equal(ucx::pack(ucx::unpack(parts.other_lane)), parts.other_lane));
    return true;
  } catch (const std::runtime_error&) {
    return false;
  }
}

}  // namespace

std::vector<Bytes> seeds() {
  engine::PeerHello hello;
  hello.host = "host";
  hello.data_address =
      shm::join(shm::Address{"host", 1, 2, 3, 4, {}}, ucx::pack({Bytes(8), Bytes(20), {}}));
  const Bytes sealed = control::sealHello(hello, Role::dialer, {}, kSecret);
  return {control::greeting({}), Bytes(sealed.begin() + control::kMacBytes, sealed.end())};
}

bool parseOne(std::span<const std::byte> input) {
  if (const auto nonce = control::parseGreeting(input)) {
    require(std::ranges::equal(control::greeting(*nonce), input));
    return true;
  }
  engine::PeerHello hello;
  require(control::openHello(input, Role::dialer, {}, kOtherSecret, hello) != HelloError::none);
  const Bytes sealed = withMac(input);
  if (control::openHello(sealed, Role::dialer, {}, kSecret, hello) != HelloError::none)
    return false;
  require(control::sealHello(hello, Role::dialer, {}, kSecret) == sealed);
  return parseDataAddress(hello.data_address);
}

}  // namespace papilio::fuzz
