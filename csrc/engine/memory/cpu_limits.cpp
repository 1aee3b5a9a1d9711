#include "engine/memory/cpu_limits.hpp"

#include <sched.h>
#include <unistd.h>

#include <algorithm>
#include <cmath>
#include <fstream>
#include <thread>

namespace papilio::engine {

namespace {

std::optional<double> quotaOfCgroup(const std::string& folder) {
  double quota = 0;  // without a limit, v2 has "max" and v1 has -1
  double period = 0;
  if (!(std::ifstream(folder + "/cpu.max") >> quota >> period)) {
    std::ifstream(folder + "/cpu.cfs_quota_us") >> quota;
    std::ifstream(folder + "/cpu.cfs_period_us") >> period;
  }
  return quota > 0 && period > 0 ? std::optional(quota / period) : std::nullopt;
}

// A launcher may bind each rank to processors of its own. Its mask then covers those of all ranks.
std::size_t processorsByAffinity() {
  cpu_set_t own;
  cpu_set_t launcher;
  if (sched_getaffinity(getpid(), sizeof own, &own) != 0) {
    return std::max(std::thread::hardware_concurrency(), 1U);
  }
  if (sched_getaffinity(getppid(), sizeof launcher, &launcher) == 0) CPU_OR(&own, &own, &launcher);
  return static_cast<std::size_t>(CPU_COUNT(&own));
}

}  // namespace

std::optional<double> cpuQuota(const std::string& root) {
  std::optional<double> least;
  std::ifstream groups(root + "/proc/self/cgroup");
  for (std::string id, controllers, path; std::getline(groups, id, ':') &&
                                          std::getline(groups, controllers, ':') &&
                                          std::getline(groups, path);) {
    const bool v2 = controllers.empty();
    if (!v2 && !("," + controllers + ",").contains(",cpu,")) continue;
    // A container may see the host's path, while its own cgroup is mounted at the top.
    const std::string mount = root + (v2 ? "/sys/fs/cgroup" : "/sys/fs/cgroup/cpu");
    for (std::size_t end = path.size(); end != std::string::npos; end = path.rfind('/')) {
      path.resize(end);
      const auto quota = quotaOfCgroup(mount + path);
      if (quota) least = std::min(*quota, least.value_or(*quota));
    }
  }
  return least;
}

std::size_t usableProcessors(const std::string& root) {
  const std::size_t allowed = processorsByAffinity();
  const auto quota = cpuQuota(root);
  return quota ? std::min(allowed, static_cast<std::size_t>(std::ceil(*quota))) : allowed;
}

}  // namespace papilio::engine
