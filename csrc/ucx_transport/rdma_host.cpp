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
constexpr const char* kPciDevices = "/sys/bus/pci/devices/";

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

std::string attributeOf(const std::string& place, const char* name) {
  std::string value;
  std::ifstream(place + "/" + name) >> value;
  return value;
}

// The folders of a device's place are the bridges above it. The NUMA node decides between devices
// below different root complexes.
std::pair<std::ptrdiff_t, bool> closeness(const std::filesystem::path& card,
                                          const std::filesystem::path& gpu) {
  const auto parting = std::mismatch(card.begin(), card.end(), gpu.begin(), gpu.end()).first;
  return {std::distance(card.begin(), parting),
          attributeOf(card, "numa_node") == attributeOf(gpu, "numa_node")};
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
  host.only_cards_chosen =
      std::ranges::all_of(others, [](const std::string& name) { return name.contains(':'); });
}

// `list` has NCCL's syntax: prefixes of cards, each with an optional port. A leading "^" selects
// all others, and then a "=" asks for whole names.
void keepChosenForNccl(RdmaHost& host, std::string_view list) {
  const bool negated = list.starts_with('^');
  list.remove_prefix(negated ? 1 : 0);
  const bool exact = list.starts_with('=');
  list.remove_prefix(exact ? 1 : 0);
  std::vector<std::string> named;
  std::istringstream items{std::string(list)};
  for (std::string item; std::getline(items, item, ',');) {
    if (!item.empty()) named.push_back(item);
  }
  std::erase_if(host.ports, [&](const RdmaHost::Port& port) {
    const std::size_t colon = port.name.rfind(':');
    const auto names_it = [&](const std::string& item) {
      const std::string card = item.substr(0, item.find(':'));
      const std::string number = item.substr(card.size());
      return (exact ? port.name.substr(0, colon) == card : port.name.starts_with(card)) &&
             (number.empty() || number == port.name.substr(colon));
    };
    return !named.empty() && std::ranges::any_of(named, names_it) == negated;
  });
}

std::vector<std::string> nearestPorts(const RdmaHost& host, const std::string& address,
                                      const std::string& root) {
  const std::string gpu = resolvedPlace(root + kPciDevices + address);
  std::map<std::pair<std::ptrdiff_t, bool>, std::vector<std::string>> by_closeness;
  for (const RdmaHost::Port& port : host.ports) {
    if (port.state == "ACTIVE") by_closeness[closeness(port.place, gpu)].push_back(port.name);
  }
  return by_closeness.rbegin()->second;
}

}  // namespace

std::vector<std::string> devicesLike(const std::string& address, const std::string& root) {
  const std::string folder = root + kPciDevices;
  const auto kindOf = [&](const std::string& device) {
    return attributeOf(folder + device, "vendor") + " " + attributeOf(folder + device, "class");
  };
  const std::set<std::string> devices = namesIn(folder);
  if (!devices.contains(address)) return {};
  std::vector<std::string> alike;
  std::ranges::copy_if(devices, std::back_inserter(alike),
                       [&, kind = kindOf(address)](auto& other) { return kindOf(other) == kind; });
  return alike;
}

std::vector<std::string> RdmaHost::activePorts() const {
  std::vector<std::string> out;
  for (const Port& port : ports) {
    if (port.state == "ACTIVE") out.push_back(port.name);
  }
  return out;
}

std::vector<std::string> RdmaHost::portsNear(const std::string& address,
                                             const std::string& root) const {
  std::vector<std::string> rivals = devicesLike(address, root);
  if (rivals.empty() || activePorts().empty()) return activePorts();
  const std::vector<std::string> nearest = nearestPorts(*this, address, root);
  // Virtual machines hide the bridges, and UCX would take the same two ports for all these GPUs.
  std::erase_if(rivals, [&](auto& other) { return nearestPorts(*this, other, root) != nearest; });
  const std::ptrdiff_t position = std::ranges::find(rivals, address) - rivals.begin();
  const std::ptrdiff_t first = position * std::ssize(nearest) / std::ssize(rivals);
  const std::ptrdiff_t next = (position + 1) * std::ssize(nearest) / std::ssize(rivals);
  return {nearest.begin() + first, nearest.begin() + std::max(next, first + 1)};
}

std::string RdmaHost::obstacle() const {
  if (ports.empty()) {
    for (const std::string variable : {"PAPILIO_UCX_NET_DEVICES", "NCCL_IB_HCA"}) {
      if (std::getenv(variable.c_str())) return variable + " selects no RDMA port of this host";
    }
    return "this host has no InfiniBand or RoCE device (/sys/class/infiniband)";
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
  if (const char* list = std::getenv("PAPILIO_UCX_NET_DEVICES")) {
    keepChosen(out, list);
  } else if (const char* for_nccl = std::getenv("NCCL_IB_HCA")) {
    keepChosenForNccl(out, for_nccl);
  }
  const std::string devices = root + "/dev/infiniband/";
  out.has_device_files = std::ranges::any_of(namesIn(devices), [&](const std::string& name) {
    return name.starts_with("uverbs") && access((devices + name).c_str(), R_OK | W_OK) == 0;
  });
  out.can_lock_memory = canLock((kLockedMibPerPort * out.activePorts().size()) << 20);
  return out;
}

}  // namespace papilio::ucx
