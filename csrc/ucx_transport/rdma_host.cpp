#include "ucx_transport/rdma_host.hpp"

#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <cstdlib>
#include <filesystem>
#include <fstream>
#include <map>
#include <set>
#include <sstream>

namespace papilio::ucx {

namespace {

// UCX pins its buffers only when a port is first used, which is too late for a clear message.
constexpr std::size_t kLockedMibPerPort = 128;

std::set<std::string> namesIn(const std::string& folder) {
  std::set<std::string> out;
  std::error_code missing;
  for (const auto& entry : std::filesystem::directory_iterator(folder, missing)) {
    out.insert(entry.path().filename());
  }
  return out;
}

std::string resolvedPlace(const std::string& link) {
  std::error_code missing;
  return std::filesystem::canonical(link, missing);
}

std::string numaNodeOf(const std::string& place) {
  std::string node;
  std::ifstream(place + "/numa_node") >> node;
  return node;
}

// The folders of a device's place are the bridges above it. The NUMA node decides between devices
// below different root complexes.
std::pair<std::ptrdiff_t, bool> closeness(const std::filesystem::path& card,
                                          const std::filesystem::path& gpu) {
  const auto parting = std::mismatch(card.begin(), card.end(), gpu.begin(), gpu.end()).first;
  return {std::distance(card.begin(), parting), numaNodeOf(card) == numaNodeOf(gpu)};
}

// The kernel applies the same limit and capability as for a card, but allocates no pages.
bool canLock(std::size_t bytes) {
  void* range = mmap(nullptr, bytes, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_LOCKED, -1, 0);
  return range != MAP_FAILED && munmap(range, bytes) == 0;
}

// `list` has UCX's syntax: "all", "a,b", or "^a,b" for all others.
void keepChosen(RdmaHost& host, const std::string& list) {
  if (list.empty() || list == "all") return;
  const bool negated = list.starts_with('^');
  std::set<std::string> named;
  std::istringstream items(list.substr(negated ? 1 : 0));
  for (std::string item; std::getline(items, item, ',');) named.insert(item);
  std::set<std::string> others = named;
  std::erase_if(host.ports, [&](const RdmaHost::Port& port) {
    const std::string card = port.name.substr(0, port.name.rfind(':'));
    others.erase(card);
    others.erase(port.name);
    return (named.contains(card) || named.contains(port.name)) == negated;
  });
  // A list for the whole cluster may name ports that this host lacks.
  host.only_cards_chosen = std::ranges::all_of(
      others, [](const std::string& name) { return name.find(':') != std::string::npos; });
}

}  // namespace

std::vector<std::string> RdmaHost::activePorts() const {
  std::vector<std::string> out;
  for (const Port& port : ports) {
    if (port.state == "ACTIVE") out.push_back(port.name);
  }
  return out;
}

std::vector<std::string> RdmaHost::portsNear(const std::string& address,
                                             const std::string& root) const {
  const std::string gpu = resolvedPlace(root + "/sys/bus/pci/devices/" + address);
  if (gpu.empty()) return activePorts();
  std::map<std::pair<std::ptrdiff_t, bool>, std::vector<std::string>> by_closeness;
  for (const Port& port : ports) {
    if (port.state == "ACTIVE") by_closeness[closeness(port.place, gpu)].push_back(port.name);
  }
  return by_closeness.empty() ? activePorts() : by_closeness.rbegin()->second;
}

std::string RdmaHost::obstacle() const {
  if (ports.empty()) {
    return std::getenv("PAPILIO_UCX_NET_DEVICES") != nullptr
               ? "PAPILIO_UCX_NET_DEVICES selects no RDMA port of this host"
               : "this host has no InfiniBand or RoCE device (/sys/class/infiniband)";
  }
  const std::size_t active = activePorts().size();
  if (active == 0) {
    return "no RDMA port is active (" + ports.front().name + " is " + ports.front().state +
           "); check the link and the subnet manager";
  }
  if (!has_device_files) {
    return "/dev/infiniband/uverbs* is missing or not accessible; load ib_uverbs, or pass the "
           "devices to the container";
  }
  if (can_lock_memory) return "";
  return "the memlock limit is below " + std::to_string(kLockedMibPerPort * active) +
         " MiB; raise it with `ulimit -l unlimited`";
}

RdmaHost inspectRdmaHost(const std::string& root) {
  RdmaHost out;
  const std::string cards = root + "/sys/class/infiniband/";
  for (const std::string& card : namesIn(cards)) {
    for (const std::string& port : namesIn(cards + card + "/ports")) {
      std::string code;
      std::string state = "unreadable";
      std::ifstream(cards + card + "/ports/" + port + "/state") >> code >> state;
      out.ports.push_back({card + ":" + port, state, resolvedPlace(cards + card + "/device")});
    }
  }
  if (const char* list = std::getenv("PAPILIO_UCX_NET_DEVICES")) keepChosen(out, list);
  const std::string devices = root + "/dev/infiniband/";
  out.has_device_files = std::ranges::any_of(namesIn(devices), [&](const std::string& name) {
    return name.starts_with("uverbs") && access((devices + name).c_str(), R_OK | W_OK) == 0;
  });
  out.can_lock_memory = canLock((kLockedMibPerPort * out.activePorts().size()) << 20);
  return out;
}

}  // namespace papilio::ucx
