// What this process can do on a GPU: its kernels, and the routes that are worth testing. Finding
// that out takes seconds, so it happens once and in the background.
#pragma once

#include <atomic>
#include <future>
#include <memory>
#include <optional>
#include <string>

#include "engine/engine.hpp"
#include "fault/attempt_vote.hpp"
#include "slices/device.hpp"
#include "slices/kernel_rates.hpp"
#include "slices/rails.hpp"

namespace papilio::pg {

// What the user has said about the routes.
struct RouteChoice {
  bool allows_direct = true;
  // This route wins if it is correct. It then also runs without an RDMA card, over UCX's TCP.
  std::optional<fault::GpuRoute> forced{};
  bool forces_nccl = false;
  bool tries_nccl = false;  // even without an RDMA card
  auto operator<=>(const RouteChoice&) const = default;
};
RouteChoice routeChoiceOf(const std::string& gpu_direct);

struct GpuSupport {
  slices::Device* device = nullptr;
  slices::Rail rail = 0;
  bool has_card = false;  // that the user has not ruled out, whether it works or not
  std::uint8_t routes = 0;
  std::array<std::string, fault::kGpuRoutes> obstacles{};  // of the other routes
};

// The future holds an exception if the kernels cannot be used. The next call then tries again.
std::shared_future<GpuSupport> gpuSupport(int index, const RouteChoice& choice);

// Compares the kernels with the CPU, and measures them on buffers of that size. Blocks and throws.
std::vector<slices::KernelRate> checkKernels(int index, std::size_t bytes);

// `socket` tells the network interface for a forced route without a card; -1 stands for loopback.
std::unique_ptr<slices::AddressedRoute> openGpuRoute(slices::Device& device, fault::GpuRoute route,
                                                     const RouteChoice& choice, Rank me,
                                                     slices::Rail rail, int socket);

// Runs in the child process that tries GPU-direct first. Throws if it does not work. Returns why
// the GPU was not available for the trial, or an empty string.
std::string tryGpuDirect(int index, bool forced);
// Why the trial forbids GPU-direct in this process, or an empty string if it does not.
void setObstacleOfTrial(const std::string& obstacle);
// Why GPU-direct cannot work on this host, or an empty string. It does not touch a GPU.
std::string obstacleToGpuDirect();

// The counters `gpu.*` of papilio.stats(), for the whole process.
struct GpuCounters {
  using Count = std::atomic<std::uint64_t>;
  std::array<Count, fault::kGpuRoutes> calls{};
  Count calls_within_host{0};
  Count calls_over_nccl{0};
  Count forwarded{0};
  Count votes{0};
  Count batches{0};
  Count largest_batch{0};
  Count repeated{0};
  Count corrupt{0};
  Count averages{0};
  Count sent{0};
  Count received{0};
  std::atomic<std::uint8_t> demoted{0};  // a bit for each route that has corrupted data

  void addTo(engine::StatsMap& stats) const;
};
GpuCounters& gpuCounters();

}  // namespace papilio::pg
