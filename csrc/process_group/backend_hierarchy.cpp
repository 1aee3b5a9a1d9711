// Options.hierarchy: who shares a host, and what combines their data (docs/adr/0012).
#include <algorithm>
#include <sstream>

#include "control/control_plane.hpp"
#include "core/dtype.hpp"
#include "core/hash.hpp"
#include "process_group/backend.hpp"
#include "process_group/engine_combiner.hpp"
#include "process_group/host_backend.hpp"
#include "process_group/tiered_group.hpp"

namespace papilio::pg {

namespace {

constexpr const char* kOwnLane = "papilio";  // Options.host_backend: not a backend of torch's

// What a host makes has to be there before anybody takes its leader for late.
fault::GroupOptions hostOptions(const fault::GroupOptions& whole) {
  fault::GroupOptions out = whole;
  out.near = out.of_host = true;
  out.patience = whole.patience / 2;
  out.fallback = fault::Fallback::local;
  out.min_peers = 1;
  return out;
}

}  // namespace

std::shared_ptr<HostSums> BackendPapilio::hostBackendFor(const engine::GroupConfig& host,
                                                         const std::vector<Rank>& members) const {
  if (settings_.host_backend.empty() || settings_.host_backend == kOwnLane ||
      !listeners_.make_host_backend) {
    return nullptr;
  }
  std::uint64_t key = host.id.value;
  for (const auto& record : host.records) key = hashCombine(key, hashBytes(record));
  std::ostringstream name;  // of a place where the members meet
  name << std::hex << key;
  HostBackend::Config config;
  config.name = settings_.host_backend;
  config.members = members;
  config.me = members[host.rank.value];
  config.weight = settings_.group.weight;
  config.fingerprint = host.options.fingerprint;
  config.limit = std::chrono::duration_cast<Millis>(host.options.patience);
  return std::make_shared<HostBackend>(
      std::move(config),
      [make = listeners_.make_host_backend, kind = settings_.host_backend, key = name.str(),
       rank = static_cast<int>(host.rank.value),
       size = static_cast<int>(host.size)] { return make(kind, key, rank, size); });
}

namespace {

// Others read its memory as it is.
void requirePlain(const at::Tensor& tensor) {
  TORCH_CHECK_VALUE(isPlain(tensor),
                    "papilio: all_reduce with host_backend takes contiguous tensors "
                    "on devices, got strides ",
                    tensor.strides(), " for shape ", tensor.sizes(), "; call .contiguous() first");
}

}  // namespace

std::optional<SumIssue> BackendPapilio::sumIssue(const Staged& staged,
                                                 const RoundShape& shape) const {
  if (!staged.device() || !TieredGroup::worthwhile(shape)) return std::nullopt;
  std::lock_guard lock(state_mutex_);
  const auto* tiers = dynamic_cast<const TieredGroup*>(group_.get());
  if (tiers == nullptr || !tiers->onDevice()) return std::nullopt;
  requirePlain(staged.onDevice());
  return SumIssue{tiers->onDevice(), shape};
}

BackendPapilio::Tiers BackendPapilio::tiersFor(Process& process, const Meeting& met,
                                               engine::GroupConfig& whole) const {
  if (settings_.hierarchy != "host" || met.view == ViewNumber{0}) return {};
  const auto hosts = hostsOf(met);
  const auto mine = hosts[whole.rank.value];
  std::vector<Rank> members;
  bool others = false;
  bool shared = false;
  for (std::uint32_t r = 0; r < hosts.size(); ++r) {
    if (met.absent.contains(Rank{r})) continue;
    if (hosts[r] == mine) members.push_back(Rank{r});
    others = others || hosts[r] != mine;
    shared = shared || std::count(hosts.begin(), hosts.end(), hosts[r]) > 1;
  }
  if (!others || !shared) return {};  // the flat schedule is as good
  whole.hosts = hosts;
  if (members.size() < 2) return {};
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
  auto device = hostBackendFor(config, members);
  auto group = process.engine().createGroup(std::move(config));
  return {std::make_unique<EngineCombiner>(std::move(group), std::move(members)),
          std::move(device)};
}

}  // namespace papilio::pg
