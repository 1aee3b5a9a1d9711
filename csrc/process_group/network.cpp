#include "process_group/network.hpp"

#include <netdb.h>
#include <sys/socket.h>
#include <unistd.h>

#include <array>
#include <charconv>
#include <cstdlib>
#include <memory>
#include <optional>
#include <stdexcept>
#include <string_view>

#include "control/addresses.hpp"

namespace papilio::pg {

namespace {

constexpr std::uint32_t kPortsPerRank = 2;
constexpr std::uint32_t kLastPort = 65535;

[[noreturn]] void refuse(const char* option, const std::string& value, const char* wanted) {
  std::string variable = "PAPILIO_";
  for (const char* c = option; *c != '\0'; ++c) variable += static_cast<char>(std::toupper(*c));
  throw std::invalid_argument("papilio: " + variable + "/" + option + "='" + value +
                              "': " + wanted);
}

std::uint32_t localRank() {
  const char* text = std::getenv("LOCAL_RANK");
  return text != nullptr ? static_cast<std::uint32_t>(std::strtoul(text, nullptr, 10)) : 0;
}

// The first of this rank's two ports, counted from what the user wrote.
std::optional<std::uint16_t> portOfRank(std::string_view text) {
  std::uint32_t first = 0;
  const auto parsed = std::from_chars(text.data(), text.data() + text.size(), first);
  if (parsed.ec != std::errc{} || parsed.ptr != text.data() + text.size()) return std::nullopt;
  const std::uint64_t own = first + std::uint64_t{kPortsPerRank} * localRank();
  if (first == 0 || own + 1 > kLastPort) return std::nullopt;
  return static_cast<std::uint16_t>(own);
}

std::string place(const std::string& address, std::uint16_t port) {
  const bool six = address.find(':') != std::string::npos;
  return (six ? "[" + address + "]" : address) + ":" + std::to_string(port);
}

}  // namespace

std::string resolved(const std::string& name) {
  addrinfo hints{};
  hints.ai_socktype = SOCK_STREAM;
  addrinfo* found = nullptr;
  if (name.empty() || getaddrinfo(name.c_str(), nullptr, &hints, &found) != 0) return {};
  const std::unique_ptr<addrinfo, decltype(&freeaddrinfo)> owner(found, &freeaddrinfo);
  return control::textOf(found->ai_addr);
}

std::string hostName() {
  std::array<char, 256> name{};
  return gethostname(name.data(), name.size() - 1) == 0 ? name.data() : "unknown";
}

Ports portsFor(const std::string& listen, const std::string& announce) {
  constexpr const char* kPort = "it must be a port that leaves two ports for each local rank";
  Ports out;
  if (!listen.empty()) {
    const auto port = portOfRank(listen);
    if (!port) refuse("listen", listen, kPort);
    out.listen = *port;
  }
  if (announce.empty()) return out;
  // "address", "address:port", "[address]:port"; an IPv6 address alone has more than one colon.
  const auto colon = announce.rfind(':');
  const bool bracketed = announce.starts_with('[');
  const bool has_port = colon != std::string::npos &&
                        (bracketed ? announce[colon - 1] == ']' : announce.find(':') == colon);
  std::string host = has_port ? announce.substr(0, colon) : announce;
  if (bracketed && host.ends_with(']')) host = host.substr(1, host.size() - 2);
  const auto address = resolved(host);
  if (address.empty()) refuse("announce", announce, "it must be an address, or address:port");
  if (out.listen == 0) {
    refuse("announce", announce,
           "it needs the option listen: others must know which ports lead here");
  }
  auto port = std::optional(out.listen);
  if (has_port) port = portOfRank(std::string_view(announce).substr(colon + 1));
  if (!port) refuse("announce", announce, kPort);
  out.control = place(address, *port);
  out.data = place(address, static_cast<std::uint16_t>(*port + 1));
  return out;
}

}  // namespace papilio::pg
