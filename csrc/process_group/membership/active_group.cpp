#include "process_group/membership/active_group.hpp"

#include <algorithm>
#include <sstream>

#include "control/control_plane.hpp"
#include "core/hash.hpp"
#include "process_group/device/direct.hpp"
#include "process_group/device/host_backend.hpp"

namespace papilio::pg {

namespace {

std::shared_ptr<HostSums> hostBackendFor(const GroupSpec& spec, const engine::GroupConfig& group,
                                         const std::vector<Rank>& members) {
  std::uint64_t key = group.id.value;
  for (const Rank member : members) key = hashCombine(key, hashBytes(group.records[member.value]));
  std::ostringstream name;  // of a place where the members meet
  name << std::hex << key;
  HostBackend::Config config;
  config.name = spec.settings.host_backend;
  config.members = members;
  config.me = group.rank;
  config.weight = spec.settings.group.weight;
  config.fingerprint = group.options.fingerprint;
  config.limit = std::chrono::duration_cast<Millis>(group.options.patience / 2);
  return std::make_shared<HostBackend>(
      std::move(config),
      [make = spec.listeners.make_host_backend, kind = spec.settings.host_backend, key = name.str(),
       rank = static_cast<int>(std::ranges::find(members, group.rank) - members.begin()),
       size = static_cast<int>(members.size())] { return make(kind, key, rank, size); });
}

std::optional<c10::Device> directDevice(const Settings& settings, const Meeting& met) {
  const bool wanted = settings.gpu_direct != "off" && settings.hierarchy != "host" &&
                      settings.host_backend.empty() && settings.group.codec == Codec::raw &&
                      met.view != ViewNumber{0};
  for (std::uint32_t r = 0; r < met.records.size() && wanted; ++r) {
    if (met.absent.contains(Rank{r})) continue;
    if (!control::reachesDevices(met.records[r])) return std::nullopt;
  }
  return wanted ? ownDevice() : std::nullopt;
}

engine::GroupConfig configFor(Process& process, const GroupSpec& spec, const Meeting& met,
                              Rank rank, Millis timeout) {
  engine::GroupConfig config;
  config.name = spec.name;
  config.id = met.id;
  config.rank = rank;
  config.size = static_cast<std::uint32_t>(met.records.size());
  config.records = met.records;
  config.options = spec.settings.group;
  config.options.timeout = timeout;
  config.view = met.view;
  config.boundaries = met.boundaries;
  config.absent = met.absent;
  config.fresh = met.fresh;
  config.returned = met.returned;
  if (met.view == ViewNumber{0}) {  // nobody is known yet
    config.absent_because = Reason::left;
    config.options.min_peers = 1;
  } else {
    config.options.near = areNear(met);
    config.places = hostsOf(met);
  }
  if (!spec.settings.fingerprint.empty()) {
    config.options.fingerprint = hashBytes(spec.settings.fingerprint) | 1;
  }
  config.report_history = spec.settings.report_history;
  if (spec.listeners.on_event) {
    // The handler needs the interpreter lock: never on the progress thread.
    config.on_event = [callbacks = process.sharedCallbacks(), handler = spec.listeners.on_event,
                       group = spec.name](const fault::Event& event) {
      callbacks->post([=] { handler(group, event); });
    };
  }
  return config;
}

// Returns the ranks of this host. The list is empty if a second level would save nothing, because
// there is only one host or no host has two ranks.
std::vector<Rank> localRanks(const Meeting& met, Rank rank) {
  const auto hosts = hostsOf(met);
  const auto mine = hosts[rank.value];
  std::vector<Rank> members;
  bool others = false;
  bool shared = false;
  for (std::uint32_t r = 0; r < hosts.size(); ++r) {
    if (met.absent.contains(Rank{r})) continue;
    if (hosts[r] == mine) members.push_back(Rank{r});
    others = others || hosts[r] != mine;
    shared = shared || std::count(hosts.begin(), hosts.end(), hosts[r]) > 1;
  }
  return others && shared ? members : std::vector<Rank>{};
}

}  // namespace

ActiveGroup openGroup(Process& process, const GroupSpec& spec, const Meeting& met, Rank rank,
                      Millis timeout) {
  const Settings& settings = spec.settings;
  auto config = configFor(process, spec, met, rank, timeout);
  const bool by_host = settings.hierarchy != "off" && met.view != ViewNumber{0};
  const auto local = by_host ? localRanks(met, rank) : std::vector<Rank>{};
  ActiveGroup out;
  out.ring = {rank.value, config.size};
  out.direct = directDevice(settings, met);
  out.callbacks = process.sharedCallbacks();
  out.topology = {.ranks = config.size,
                  .shared_memory = config.options.near,
                  .hierarchical = !local.empty(),
                  .host_backend = !settings.host_backend.empty() &&
                                  settings.host_backend != "papilio" &&
                                  spec.listeners.make_host_backend,
                  .gpu_direct = out.direct.has_value(),
                  .codec = settings.group.codec,
                  .weight = settings.group.weight};
  if (out.direct) config.device = [device = *out.direct] { return &workOn(device); };
  config.options.hierarchical = out.topology.hierarchical;
  if (out.topology.host_backend && local.size() > 1)
    out.host_sums = hostBackendFor(spec, config, local);
  out.group = process.engine().createGroup(std::move(config));
  return out;
}

engine::Group& ActiveGroup::ending() const {
  if (host_sums) host_sums->leave();
  return *group;
}

}  // namespace papilio::pg
