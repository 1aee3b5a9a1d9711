#include "process_group/membership/active_group.hpp"

#include <algorithm>
#include <sstream>

#include "control/control_plane.hpp"
#include "core/hash.hpp"
#include "process_group/collectives/engine_combiner.hpp"
#include "process_group/collectives/tiered_group.hpp"
#include "process_group/device/direct.hpp"
#include "process_group/device/host_backend.hpp"

namespace papilio::pg {

namespace {

// What a host makes has to be there before anybody takes its leader for late.
fault::GroupOptions hostOptions(const fault::GroupOptions& whole) {
  fault::GroupOptions out = whole;
  out.near = out.of_host = true;
  out.patience = whole.patience / 2;
  out.fallback = fault::Fallback::local;
  out.min_peers = 1;
  return out;
}

std::shared_ptr<HostSums> hostBackendFor(const GroupSpec& spec, const engine::GroupConfig& host,
                                         const std::vector<Rank>& members) {
  std::uint64_t key = host.id.value;
  for (const auto& record : host.records) key = hashCombine(key, hashBytes(record));
  std::ostringstream name;  // of a place where the members meet
  name << std::hex << key;
  HostBackend::Config config;
  config.name = spec.settings.host_backend;
  config.members = members;
  config.me = members[host.rank.value];
  config.weight = spec.settings.group.weight;
  config.fingerprint = host.options.fingerprint;
  config.limit = std::chrono::duration_cast<Millis>(host.options.patience);
  return std::make_shared<HostBackend>(
      std::move(config),
      [make = spec.listeners.make_host_backend, kind = spec.settings.host_backend, key = name.str(),
       rank = static_cast<int>(host.rank.value),
       size = static_cast<int>(host.size)] { return make(kind, key, rank, size); });
}

std::optional<c10::Device> directDevice(const Settings& settings, const Meeting& met) {
  const bool wanted = settings.gpu_direct != "off" && settings.hierarchy == "off" &&
                      settings.group.codec == Codec::raw && met.view != ViewNumber{0};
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

engine::GroupConfig hostConfigFor(const engine::GroupConfig& whole,
                                  const std::vector<Rank>& members) {
  engine::GroupConfig config;
  config.name = whole.name + ":host";
  config.id = GroupId{static_cast<std::uint32_t>(
      hashCombine(hashCombine(whole.id.value, hashBytes("host")), members.front().value))};
  config.size = static_cast<std::uint32_t>(members.size());
  for (const Rank member : members) config.records.push_back(whole.records[member.value]);
  config.rank = Rank{static_cast<std::uint32_t>(
      std::find(members.begin(), members.end(), whole.rank) - members.begin())};
  config.options = hostOptions(whole.options);
  config.report_history = 1;
  return config;
}

}  // namespace

ActiveGroup openGroup(Process& process, const GroupSpec& spec, const Meeting& met, Rank rank,
                      Millis timeout) {
  const Settings& settings = spec.settings;
  auto config = configFor(process, spec, met, rank, timeout);
  const bool by_host = settings.hierarchy == "host" && met.view != ViewNumber{0};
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
  if (out.topology.hierarchical) config.hosts = hostsOf(met);
  if (local.size() < 2) {
    out.group = process.engine().createGroup(std::move(config));
    return out;
  }
  auto host = hostConfigFor(config, local);
  if (out.topology.host_backend) out.host_sums = hostBackendFor(spec, host, local);
  auto combiner =
      std::make_unique<EngineCombiner>(process.engine().createGroup(std::move(host)), local);
  out.group = std::make_shared<TieredGroup>(process.engine().createGroup(std::move(config)),
                                            std::move(combiner), out.host_sums);
  return out;
}

}  // namespace papilio::pg
