#include "process_group/membership/active_group.hpp"

#include <algorithm>
#include <string>

#include "control/control_plane.hpp"
#include "core/hash.hpp"
#include "process_group/device/direct.hpp"
#include "process_group/device/host_backend.hpp"

namespace papilio::pg {

namespace {

// Returns null if no host can have two ranks with GPUs. On the internet the links take far longer
// than staging, and each vote would cost a round trip.
std::shared_ptr<HostBackend> hostBackendFor(const Process& process, const GroupSpec& spec,
                                            const engine::GroupConfig& group) {
  const Settings& settings = spec.settings;
  const bool automatic = settings.host_backend == "auto" && settings.gpu_direct == "off" &&
                         settings.hierarchy != "off";
  if (!(automatic || settings.namesHostBackend()) || group.places.empty()) return nullptr;
  if (!group.options.miners.empty() || group.options.internet) return nullptr;
  fault::Hosts hosts{group.places, group.absent};
  const ContributorSet local = hosts.with(group.rank);
  const bool only_host = local.count() > 1 && local.count() + group.absent.count() == group.size;
  if (!only_host && !group.options.hierarchical) return nullptr;
  std::uint64_t hash = hashCombine(group.id.value, group.view.value);
  for (const Rank rank : (ContributorSet::firstN(group.size) - group.absent).ranks()) {
    if (!control::seesGpu(group.records[rank.value])) return nullptr;
    if (local.contains(rank)) hash = hashCombine(hash, hashBytes(group.records[rank.value]));
  }
  const std::string where = "papilio[rank " + std::to_string(group.rank.value) + "/" +
                            std::to_string(group.size) + " " + spec.name + "] ";
  const auto warn = [log = process.log(), where](const std::string& line) {
    log(engine::LogLevel::warn, where + line);
  };
  return std::make_shared<HostBackend>(
      HostBackend::Config{{settings.host_backend, std::to_string(hash), group.rank,
                           group.options.patience, spec.listeners.make_host_backend, warn},
                          std::move(hosts),
                          group.options});
}

bool usesGpuDirect(const Settings& settings, const Meeting& met) {
  const bool wanted = settings.gpu_direct != "off" && settings.hierarchy != "host" &&
                      !settings.namesHostBackend() && settings.group.codec == Codec::raw &&
                      met.view != ViewNumber{0} && !control::linkUseOf(met.records).any;
  for (std::uint32_t r = 0; r < met.records.size() && wanted; ++r) {
    if (met.absent.contains(Rank{r})) continue;
    if (!control::reachesDevices(met.records[r])) return false;
  }
  return wanted;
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
    config.options.internet = control::linkUseOf(met.records).internet;
    config.options.miners = minersOf(met);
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

// A second level saves nothing if there is only one host, or if no host has two ranks.
bool gainsFromHierarchy(const Meeting& met, Rank rank) {
  const auto hosts = hostsOf(met);
  const auto mine = hosts[rank.value];
  bool others = false;
  bool shared = false;
  for (std::uint32_t r = 0; r < hosts.size(); ++r) {
    if (met.absent.contains(Rank{r})) continue;
    others = others || hosts[r] != mine;
    shared = shared || std::count(hosts.begin(), hosts.end(), hosts[r]) > 1;
  }
  return others && shared;
}

}  // namespace

ActiveGroup openGroup(Process& process, const GroupSpec& spec, const Meeting& met, Rank rank,
                      Millis timeout) {
  const Settings& settings = spec.settings;
  auto config = configFor(process, spec, met, rank, timeout);
  // A reducer must see what each miner has sent.
  const bool by_host =
      settings.hierarchy != "off" && met.view != ViewNumber{0} && config.options.miners.empty();
  config.options.hierarchical = by_host && gainsFromHierarchy(met, rank);
  ActiveGroup out;
  out.internet = config.options.internet;
  out.ring = {rank.value, config.size};
  out.host_backend = hostBackendFor(process, spec, config);
  out.callbacks = process.sharedCallbacks();
  out.topology = {.ranks = config.size,
                  .shared_memory = config.options.near,
                  .hierarchical = config.options.hierarchical,
                  .host_backend = out.host_backend != nullptr,
                  .gpu_direct = usesGpuDirect(settings, met),
                  .codec = settings.group.codec,
                  .weight = settings.group.weight};
  if (out.topology.gpu_direct) config.device = directWork;
  out.group = process.engine().createGroup(std::move(config));
  return out;
}

}  // namespace papilio::pg
