#include "process_group/device/gpu_support.hpp"

#include <ATen/DeviceAccelerator.h>
#include <sys/socket.h>

#include <map>
#include <mutex>

#include "control/addresses.hpp"
#include "cuda/gpu.hpp"
#include "process_group/device/gpu_hooks.hpp"
#include "process_group/device/streams.hpp"
#include "slices/background.hpp"
#include "slices/self_test.hpp"
#include "slices/waiting.hpp"
#include "ucx_transport/rendezvous_route.hpp"

namespace papilio::pg {

namespace {

using fault::GpuRoute;

slices::Device& deviceAt(int index) {
  slices::Device& device = cuda::gpu(index, gpuHooks().compiler);
  device.attachThread();
  return device;
}

engine::Route localEndOf(int socket) {
  sockaddr_storage own{};
  socklen_t size = sizeof own;
  if (getsockname(socket, reinterpret_cast<sockaddr*>(&own), &size) != 0) return {"lo", ""};
  std::string address = control::textOf(reinterpret_cast<const sockaddr*>(&own));
  constexpr std::string_view kMapped = "::ffff:";
  if (address.starts_with(kMapped)) address.erase(0, kMapped.size());
  for (const control::LocalAddress& local : control::localAddresses()) {
    if (local.address == address) return {control::deviceOf(local), address};
  }
  return {};
}

struct Trial {
  std::mutex mutex;
  std::string obstacle =
      "the job began on one host, so it was not tried; gpu_direct='on' tries it at any start";
};

Trial& trial() {
  static auto* state = new Trial;
  return *state;
}

// Returns why the route is not worth testing, or an empty string.
std::string obstacleTo(GpuRoute route, const RouteChoice& choice) {
  if (route == GpuRoute::tcp) return "";
  if (route == GpuRoute::direct && !choice.allows_direct) return "gpu_direct is off";
  if (choice.forced.value_or(route) != route) return "another route was asked for";
  std::string obstacle = choice.forced ? "" : ucx::obstacleToRendezvous();
  if (route != GpuRoute::direct || !obstacle.empty()) return obstacle;
  const std::lock_guard lock(trial().mutex);
  return trial().obstacle;
}

slices::Device& testedDeviceAt(int index) {
  try {
    slices::testKernels(deviceAt(index));
  } catch (const slices::OutOfMemory&) {  // torch's cache may hold the whole GPU
    adoptDevice({c10::kCUDA, static_cast<c10::DeviceIndex>(index)});
    at::accelerator::emptyCache();
    slices::testKernels(deviceAt(index));
  }
  return deviceAt(index);
}

GpuSupport findSupport(int index, const RouteChoice& choice) {
  slices::Device& device = testedDeviceAt(index);
  GpuSupport support{&device, ucx::railOf(device.pciAddress()), ucx::hasWantedCard()};
  for (const GpuRoute route : {GpuRoute::tcp, GpuRoute::rdma, GpuRoute::direct}) {
    std::string& obstacle = support.obstacles[static_cast<std::size_t>(route)];
    obstacle = obstacleTo(route, choice);
    if (obstacle.empty()) support.routes |= bitOf(route);
  }
  return support;
}

}  // namespace

RouteChoice routeChoiceOf(const std::string& gpu_direct) {
  RouteChoice choice{gpu_direct != "off"};
  if (gpu_direct == "on") choice.forced = GpuRoute::direct;
  for (const GpuRoute route : {GpuRoute::tcp, GpuRoute::rdma, GpuRoute::direct}) {
    if (gpuHooks().route == name(route)) choice.forced = route;
  }
  choice.forces_nccl = gpuHooks().route == "nccl";
  choice.tries_nccl = gpuHooks().route == "fastest";
  // The TCP route would take the network of the control connections instead.
  if (!choice.forced && ucx::userHasChosenInterfaces() && !ucx::obstacleToRendezvous().empty()) {
    choice.forced = GpuRoute::rdma;
  }
  return choice;
}

std::shared_future<GpuSupport> gpuSupport(int index, const RouteChoice& choice) {
  static std::mutex mutex;
  static auto* known = new std::map<std::pair<int, RouteChoice>, std::shared_future<GpuSupport>>;
  const std::lock_guard lock(mutex);
  auto& support = (*known)[{index, choice}];
  if (support.valid()) return support;
  std::promise<GpuSupport> promise;
  auto future = promise.get_future();
  slices::runInBackground("papilio-prepare",
                          [promise = std::move(promise), index, choice]() mutable {
                            try {
                              promise.set_value(findSupport(index, choice));
                            } catch (const std::exception&) {
                              const std::lock_guard forgetting(mutex);
                              known->erase({index, choice});
                              promise.set_exception(std::current_exception());
                            }
                          });
  support = std::move(future);
  return support;
}

std::vector<slices::KernelRate> checkKernels(int index, std::size_t bytes) {
  return slices::measureKernels(testedDeviceAt(index), bytes);
}

std::unique_ptr<slices::AddressedRoute> openGpuRoute(slices::Device& device, GpuRoute route,
                                                     const RouteChoice& choice, Rank me,
                                                     slices::Rail rail, int socket) {
  ucx::RendezvousConfig config{
      me, route == GpuRoute::direct ? slices::Place::device : slices::Place::pinned,
      device.pciAddress()};
  config.rail = rail;
  if (choice.forced && !ucx::obstacleToRendezvous().empty()) config.over_tcp = localEndOf(socket);
  return ucx::makeRendezvousRoute(config);
}

std::string tryGpuDirect(int index, bool forced) {
  RouteChoice choice;
  if (forced) choice.forced = GpuRoute::direct;
  try {
    slices::Device& device = deviceAt(index);
    const slices::Rail rail = ucx::railOf(device.pciAddress());
    const auto sender = openGpuRoute(device, GpuRoute::direct, choice, Rank{0}, rail, -1);
    const auto receiver = openGpuRoute(device, GpuRoute::direct, choice, Rank{1}, rail, -1);
    slices::testLoopback(device, *sender, *receiver, [deadline = slices::Clock::now() + 30s] {
      if (slices::Clock::now() > deadline) throw std::runtime_error("a transfer did not end");
    });
    return "";
  } catch (const slices::DeviceUnavailable& error) {
    return error.what();
  }
}

void setObstacleOfTrial(const std::string& obstacle) {
  const std::lock_guard lock(trial().mutex);
  trial().obstacle = obstacle;
}

std::string obstacleToGpuDirect() { return ucx::obstacleToRendezvous(); }

void GpuCounters::addTo(engine::StatsMap& stats) const {
  if (batches == 0 && repeated == 0 && forwarded == 0) return;
  const auto add = [&](const std::string& name, const Count& count) {
    stats[name] += static_cast<double>(count);
  };
  for (const GpuRoute route : {GpuRoute::tcp, GpuRoute::rdma, GpuRoute::direct}) {
    add(std::string("gpu.calls.") + name(route), calls[static_cast<std::size_t>(route)]);
  }
  add("gpu.calls.within_host", calls_within_host);
  add("gpu.calls.nccl", calls_over_nccl);
  add("gpu.forwarded", forwarded);
  add("gpu.votes", votes);
  add("gpu.batches", batches);
  add("gpu.largest_batch", largest_batch);
  add("gpu.repeated", repeated);
  add("gpu.corrupt", corrupt);
  add("gpu.averages", averages);
  add("bytes.gpu.sent", sent);
  add("bytes.gpu.received", received);
  add("bytes.sent", sent);
  add("bytes.received", received);
}

GpuCounters& gpuCounters() {
  static GpuCounters counters;
  return counters;
}

}  // namespace papilio::pg
