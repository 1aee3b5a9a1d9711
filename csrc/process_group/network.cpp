#include "process_group/network.hpp"

#include <netdb.h>
#include <sys/socket.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cctype>
#include <charconv>
#include <chrono>
#include <cstdlib>
#include <memory>
#include <optional>
#include <sstream>
#include <stdexcept>
#include <string_view>
#include <thread>
#include <vector>

#include "control/addresses.hpp"

namespace papilio::pg {

namespace {

constexpr std::uint32_t kPortsPerRank = 2;
constexpr std::uint32_t kLastPort = 65535;
constexpr std::chrono::minutes kNameServiceWait{2};  // about what a router takes to restart

[[noreturn]] void refuse(const char* option, const std::string& value, const std::string& wanted) {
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
std::optional<std::uint16_t> portOfRank(std::string_view text, std::uint32_t rank) {
  std::uint32_t first = 0;
  const auto parsed = std::from_chars(text.data(), text.data() + text.size(), first);
  if (parsed.ec != std::errc{} || parsed.ptr != text.data() + text.size()) return std::nullopt;
  const std::uint64_t own = first + std::uint64_t{kPortsPerRank} * rank;
  if (first == 0 || own + 1 > kLastPort) return std::nullopt;
  return static_cast<std::uint16_t>(own);
}

std::string place(const std::string& address, std::uint16_t port) {
  const bool six = address.contains(':');
  return (six ? "[" + address + "]" : address) + ":" + std::to_string(port);
}

struct Lookup {
  std::string address;
  int error = 0;  // of getaddrinfo()
};

Lookup lookUp(const std::string& name) {
  if (name.empty()) return {"", EAI_NONAME};
  addrinfo hints{};
  hints.ai_socktype = SOCK_STREAM;
  addrinfo* found = nullptr;
  if (const int error = getaddrinfo(name.c_str(), nullptr, &hints, &found)) return {"", error};
  const std::unique_ptr<addrinfo, decltype(&freeaddrinfo)> owner(found, &freeaddrinfo);
  return {control::textOf(found->ai_addr)};
}

Lookup lookUpThroughOutage(const std::string& name,
                           const std::function<void(const std::string&)>& on_outage) {
  const auto deadline = std::chrono::steady_clock::now() + kNameServiceWait;
  Lookup found = lookUp(name);
  if (found.error != EAI_AGAIN || !on_outage) return found;
  on_outage("the name service does not answer for '" + name +
            "' (announce); this rank retries for two minutes");
  while (found.error == EAI_AGAIN && std::chrono::steady_clock::now() < deadline) {
    std::this_thread::sleep_for(std::chrono::seconds(1));
    found = lookUp(name);
  }
  return found;
}

std::vector<std::string> entriesOf(const std::string& list) {
  std::vector<std::string> out;
  std::istringstream stream(list);
  for (std::string entry; std::getline(stream >> std::ws, entry, ',');) out.push_back(entry);
  return out;
}

}  // namespace

std::string resolved(const std::string& name) { return lookUp(name).address; }

std::string hostName() {
  std::array<char, 256> name{};
  return gethostname(name.data(), name.size() - 1) == 0 ? name.data() : "unknown";
}

Ports portsFor(const std::string& listen, const std::string& announce,
               const std::function<void(const std::string&)>& on_outage) {
  constexpr const char* kPort = "it must be a port that leaves two ports for each local rank";
  Ports out;
  if (!listen.empty()) {
    const auto port = portOfRank(listen, localRank());
    if (!port) refuse("listen", listen, kPort);
    out.listen = *port;
  }
  const auto entries = entriesOf(announce);
  if (entries.empty()) return out;
  const bool per_rank = entries.size() > 1;
  if (per_rank && localRank() >= entries.size()) {
    refuse("announce", announce,
           "it must list one address for each local rank, but has none for LOCAL_RANK " +
               std::to_string(localRank()));
  }
  const std::string& own = entries[per_rank ? localRank() : 0];
  // "address", "address:port", "[address]:port"; an IPv6 address alone has more than one colon.
  const auto colon = own.rfind(':');
  const bool bracketed = own.starts_with('[');
  const bool has_port =
      colon != std::string::npos && (bracketed ? own[colon - 1] == ']' : own.find(':') == colon);
  std::string host = has_port ? own.substr(0, colon) : own;
  if (bracketed && host.ends_with(']')) host = host.substr(1, host.size() - 2);
  // A malformed name must not wait for a name service.
  const bool well_formed = std::ranges::all_of(host, [](unsigned char c) {
    return std::isalnum(c) != 0 || std::string_view(".:-_%").contains(c);
  });
  const auto [address, error] = lookUpThroughOutage(well_formed ? host : "", on_outage);
  if (address.empty()) {
    refuse("announce", announce,
           error == EAI_AGAIN ? "the name service does not answer; check this host's network"
                              : "it must be an address, or address:port");
  }
  if (out.listen == 0) {
    refuse("announce", announce,
           "it needs the option listen: others must know which ports lead here");
  }
  auto port = std::optional(out.listen);
  if (has_port)
    port = portOfRank(std::string_view(own).substr(colon + 1), per_rank ? 0 : localRank());
  if (!port) refuse("announce", announce, kPort);
  out.control = place(address, *port);
  out.data = place(address, static_cast<std::uint16_t>(*port + 1));
  return out;
}

}  // namespace papilio::pg
