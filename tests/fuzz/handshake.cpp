// An accepted hello encodes to the same bytes. The transports' addresses in it are parsed as well.
#include <algorithm>
#include <stdexcept>

#include "control/hello.hpp"
#include "fuzz/fuzz.hpp"
#include "shm_transport/shm_address.hpp"
#include "ucx_transport/transport_address.hpp"

namespace papilio::fuzz {

namespace {

bool parseDataAddress(const Bytes& address) {
  const shm::Parts parts = shm::split(address);
  if (parts.own) require(shm::join(parts.own, parts.other_transport) == address);
  try {
    require(
        std::ranges::equal(ucx::pack(ucx::unpack(parts.other_transport)), parts.other_transport));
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
  return {control::encodeHello(hello),
          control::encodeLinkHello(
              {"1.0", control::Purpose::data, "record", {}, 2, 3, "::", "::", hello})};
}

bool parseOne(std::span<const std::byte> input) {
  require(control::versionIn(input).find('\x1b') == std::string::npos);
  if (const auto link = control::parseLinkHello(input)) {
    require(std::ranges::equal(control::encodeLinkHello(*link), input));
    return true;
  }
  const auto hello = control::parseHello(input);
  if (!hello) return false;
  require(std::ranges::equal(control::encodeHello(*hello), input));
  return parseDataAddress(hello->data_address);
}

}  // namespace papilio::fuzz
