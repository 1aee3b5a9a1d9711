// How much of the host's processors this job may use.
#pragma once

#include <cstddef>
#include <optional>
#include <string>

namespace papilio::engine {

// Returns the smallest CPU quota of this process's cgroup (v1 or v2) and its ancestors, in
// processors. Reads /proc and /sys below `root`.
std::optional<double> cpuQuota(const std::string& root = "");

// Returns how many processors the affinity masks and the quota leave to the ranks; at least one.
std::size_t usableProcessors(const std::string& root = "");

}  // namespace papilio::engine
