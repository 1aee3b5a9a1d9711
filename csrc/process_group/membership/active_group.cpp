#include "process_group/membership/active_group.hpp"

#include <algorithm>
#include <set>
#include <string>

#include "control/control_plane.hpp"
#include "core/hash.hpp"
#include "process_group/device/gpu_averager.hpp"
#include "process_group/forwarding/forwarder.hpp"

namespace papilio::pg {

namespace {

// Without NCCL, the two votes cost more than the CPU's work on a smaller tensor.
constexpr std::uint64_t kLeastKernelBytes = 1 << 20;

// On the internet the links take far longer than staging, and each vote would cost a round trip.
bool mayUseGpus(const engine::GroupConfig& group) {
  if (group.places.empty() || !group.options.miners.empty() || group.options.internet) return false;
  const ContributorSet present = ContributorSet::firstN(group.size) - group.absent;
  return std::ranges::all_of(
      present.ranks(), [&](Rank rank) { return control::seesGpu(group.records[rank.value]); });
}

bool wantsNccl(const Settings& settings) {
  return (settings.host_backend == "auto" && settings.hierarchy != "off") ||
         settings.namesHostBackend();
}

// NCCL does not encrypt, and other backends serve only the sums within a host.
bool mayNcclServeAll(const Settings& settings, const engine::GroupConfig& group) {
  return wantsNccl(settings) && !control::linkUseOf(group.records).any &&
         (!settings.namesHostBackend() || settings.host_backend.starts_with("nccl"));
}

// Identifies the group, its view and its processes.
std::string keyOf(const engine::GroupConfig& group) {
  std::uint64_t hash = hashCombine(group.id.value, group.view.value);
  for (const Rank rank : (ContributorSet::firstN(group.size) - group.absent).ranks()) {
    hash = hashCombine(hash, hashBytes(group.records[rank.value]));
  }
  return std::to_string(hash);
}

std::optional<Forwarder::Config> forwardingOf(const GroupSpec& spec,
                                              const engine::GroupConfig& group) {
  if (!mayUseGpus(group) || !group.absent.empty() || !mayNcclServeAll(spec.settings, group))
    return std::nullopt;
  return Forwarder::Config{spec.name,
                           spec.settings.host_backend,
                           keyOf(group),
                           group.rank,
                           group.places,
                           group.options.weight,
                           group.options.patience,
                           spec.listeners.make_nccl,
                           spec.listeners.reaches_store};
}

// Decides how the group averages device tensors.
void chooseGpuPath(const Process& process, const GroupSpec& spec, const engine::GroupConfig& group,
                   const ActiveGroup* previous, ActiveGroup& active) {
  const Settings& settings = spec.settings;
  if (!mayUseGpus(group)) return;
  fault::GpuRules rules{{group.places, group.absent}};
  const ContributorSet present = ContributorSet::firstN(group.size) - group.absent;
  std::set<std::uint32_t> hosts;
  for (const Rank rank : present.ranks()) hosts.insert(group.places[rank.value]);
  if (present.count() < 2) return;
  const bool only_host = hosts.size() == 1;
  const bool forced = settings.gpu_direct == "on";
  const bool uses_nccl = wantsNccl(settings) && (only_host || group.options.hierarchical);
  rules.flat = forced || (settings.hierarchy == "off" && !only_host);
  rules.kernels = group.options.codec == Codec::raw && !control::linkUseOf(group.records).any &&
                  (rules.flat || !only_host);
  const bool without_nccl = rules.kernels && (rules.flat || hosts.size() == present.count());
  if (!uses_nccl && !without_nccl) return;

  const std::string where = "papilio[rank " + std::to_string(group.rank.value) + "/" +
                            std::to_string(group.size) + " " + spec.name + "] ";
  const auto logger = [&](engine::LogLevel level) {
    return
        [log = process.log(), level, where](const std::string& line) { log(level, where + line); };
  };
  const Duration patience = group.options.patience;
  active.topology.host_backend = uses_nccl;
  if (without_nccl) active.topology.min_kernel_bytes = forced ? 1 : kLeastKernelBytes;
  active.averager = std::make_shared<GpuAverager>(
      GpuAverager::Config{
          {settings.host_backend, keyOf(group), group.rank, rules.hosts.with(group.rank), patience,
           rules.kernels && !only_host, spec.listeners.make_nccl, logger(engine::LogLevel::warn)},
          {group.rank, patience, routeChoiceOf(settings.gpu_direct), logger(engine::LogLevel::info),
           logger(engine::LogLevel::warn)},
          uses_nccl,
          rules.kernels && !only_host && !forced && mayNcclServeAll(settings, group),
          rules,
          group.options},
      previous != nullptr ? previous->averager.get() : nullptr);
}

engine::GroupConfig configFor(Process& process, const GroupSpec& spec, const Rendezvous& met,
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
bool gainsFromHierarchy(const Rendezvous& met, Rank rank) {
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

ActiveGroup openGroup(Process& process, const GroupSpec& spec, const Rendezvous& met, Rank rank,
                      Millis timeout, const ActiveGroup* previous) {
  const Settings& settings = spec.settings;
  auto config = configFor(process, spec, met, rank, timeout);
  // A reducer must see what each miner has sent.
  const bool by_host =
      settings.hierarchy != "off" && met.view != ViewNumber{0} && config.options.miners.empty();
  config.options.hierarchical = by_host && gainsFromHierarchy(met, rank);
  ActiveGroup out;
  out.internet = config.options.internet;
  out.ring = {rank.value, config.size};
  out.callbacks = process.sharedCallbacks();
  out.topology = {.ranks = config.size,
                  .shared_memory = config.options.near,
                  .hierarchical = config.options.hierarchical,
                  .codec = settings.group.codec,
                  .weight = settings.group.weight};
  config.on_event = [faulty = out.faulty_reducer,
                     next = std::move(config.on_event)](const fault::Event& event) {
    if (event.kind == fault::EventKind::equivocation) *faulty = static_cast<int>(event.rank.value);
    if (next) next(event);
  };
  chooseGpuPath(process, spec, config, previous, out);
  auto forwarding = forwardingOf(spec, config);
  out.group = process.engine().createGroup(std::move(config));
  if (forwarding) out.forwarder = std::make_shared<Forwarder>(std::move(*forwarding), out.group);
  return out;
}

}  // namespace papilio::pg
