#include "process_group/device/network_link.hpp"

#include <c10/util/StringUtil.h>

#include <algorithm>
#include <limits>
#include <mutex>
#include <set>

#include "core/hash.hpp"
#include "process_group/device/gpu_hooks.hpp"
#include "process_group/device/host_link.hpp"
#include "slices/self_test.hpp"

namespace papilio::pg {

namespace {

constexpr std::array kAllRoutes{fault::GpuRoute::direct, fault::GpuRoute::rdma,
                                fault::GpuRoute::tcp};

std::size_t indexOfRoute(fault::GpuRoute route) { return static_cast<std::size_t>(route); }

slices::Place placeOf(fault::GpuRoute route) {
  return route == fault::GpuRoute::direct ? slices::Place::device : slices::Place::pinned;
}

const char* titleOfRoute(fault::GpuRoute route) {
  switch (route) {
    case fault::GpuRoute::tcp: return "pinned TCP";
    case fault::GpuRoute::rdma: return "pinned RDMA";
    case fault::GpuRoute::direct: return "GPU-direct";
  }
  return "";
}

std::string firstLineOf(const std::string& text) { return text.substr(0, text.find('\n')); }

// Each view and each group has its own link, but the hardware is the same.
bool isNewToThisProcess(const std::string& line) {
  static std::mutex mutex;
  static auto* said = new std::set<std::string>;
  const std::lock_guard lock(mutex);
  return said->insert(line).second;
}

}  // namespace

void NetworkLink::describe(fault::HostBallot& ballot, c10::Device device) {
  const GpuSupport* support = pollSupport(device);
  ballot.lacks_kernels = lacks_kernels_;
  pollStarted();
  if (network_) ballot.network = instance_;
  if (support != nullptr) has_card_ = support->has_card;
  if (support != nullptr && backoff_.allows(steadyNow())) {
    ballot.offers = static_cast<std::uint8_t>(support->routes & ~gpuCounters().demoted);
  }
}

void NetworkLink::describe(fault::NcclRouteTrial::Facts& facts) const {
  facts.has_card = has_card_ || config_.choice.tries_nccl;
  if (!tests_) return;
  const Duration time = (*tests_)[indexOfRoute(fault::GpuRoute::tcp)].time;
  facts.tcp_time = microsecondsPerMib(time, slices::timedBytes(network_->plan()));
}

const GpuSupport* NetworkLink::pollSupport(c10::Device device) {
  lacks_kernels_ = lacks_kernels_ || !device.is_cuda();
  if (lacks_kernels_) return nullptr;
  if (device_ != device) {
    if (!backoff_.allows(steadyNow())) return nullptr;
    close();
    device_ = device;
    support_ = gpuSupport(device.index(), config_.choice);
  }
  if (support_.wait_for(0s) != std::future_status::ready) return nullptr;
  try {
    return &support_.get();
  } catch (const slices::DeviceUnavailable& error) {
    device_.reset();
    fail(error.what(), true);
    return nullptr;
  } catch (const std::exception& error) {
    lacks_kernels_ = true;
    static std::atomic<bool> said{false};
    if (said.exchange(true)) return nullptr;
    config_.warn("Papilio's CUDA kernels cannot be used on " + device.str() + ": " +
                 firstLineOf(error.what()) +
                 ". The CPU averages between the hosts instead, which is slower; `papilio doctor "
                 "--gpus` shows more");
    return nullptr;
  }
}

void NetworkLink::pollStarted() {
  if (!network_ || tests_ || network_->started().wait_for(0s) != std::future_status::ready) return;
  try {
    tests_ = network_->started().get();
  } catch (const std::exception& error) {
    // A peer's death spoils a start once, and is reported anyway.
    fail(error.what(), std::exchange(start_has_failed_, true));
  }
}

void NetworkLink::reserve(fault::HostBallot& ballot, Slabs& slabs) {
  constexpr auto kSlowest = std::numeric_limits<std::uint16_t>::max();
  for (const fault::GpuRoute route : kAllRoutes) {
    const slices::Network::Tested& tested = (*tests_)[indexOfRoute(route)];
    if (!tested.passed || (gpuCounters().demoted & bitOf(route)) != 0) continue;
    slices::Lease& slab = slabs[static_cast<std::size_t>(placeOf(route))];
    if (!slab) slab = support_.get().device->blocks().lease(slices::kSlabBytes, placeOf(route));
    if (!slab) continue;
    auto time =
        static_cast<std::uint16_t>(std::clamp<std::int64_t>(tested.time / 20us, 1, kSlowest));
    if (config_.choice.forced) time = config_.choice.forced == route ? 1 : kSlowest;
    ballot.route_times[indexOfRoute(route)] = time;
  }
}

slices::Lease NetworkLink::slabFor(fault::GpuRoute route, const Slabs& slabs) {
  return slabs[static_cast<std::size_t>(placeOf(route))];
}

void NetworkLink::follow(const fault::AttemptPlan& plan, Seq vote,
                         const std::weak_ptr<engine::Group>& group) {
  if (plan.network == fault::AttemptPlan::Network::keep) return;
  close();
  if (plan.network == fault::AttemptPlan::Network::close) return;
  instance_ = {static_cast<std::uint32_t>(vote.value), digestOf(plan.nodes)};
  slices::Device& device = *support_.get().device;
  const auto open_socket = [group, vote](Rank peer, std::uint32_t number) {
    const auto alive = group.lock();
    if (!alive) throw std::runtime_error("the group has ended");
    return alive->openSocket(peer, hashCombine(vote.value, number) | 1);
  };
  const auto open_route = [&device, choice = config_.choice, me = config_.me](
                              fault::GpuRoute route, slices::Rail rail, int socket) {
    return openGpuRoute(device, route, choice, me, rail, socket);
  };
  network_.emplace(slices::Network::Config{{plan.nodes, config_.me},
                                           device,
                                           plan.offers,
                                           config_.patience,
                                           support_.get().rail,
                                           open_socket,
                                           open_route,
                                           plan.competes});
}

fault::GpuRoute NetworkLink::expectedRoute() const {
  if (config_.choice.forced) return *config_.choice.forced;
  if (!support_.get().has_card) return fault::GpuRoute::tcp;
  return config_.choice.allows_direct ? fault::GpuRoute::direct : fault::GpuRoute::rdma;
}

std::string NetworkLink::obstacleTo(fault::GpuRoute route) const {
  const std::size_t index = indexOfRoute(route);
  const slices::Network::Tested& tested = (*tests_)[index];
  if ((gpuCounters().demoted & bitOf(route)) != 0) return "it has corrupted data";
  if (tested.passed) return "it was slower in the self-test, or has failed on another rank";
  if (!tested.problem.empty()) return firstLineOf(tested.problem);
  const std::string& obstacle = support_.get().obstacles[index];
  return obstacle.empty() ? "another rank lacks it" : firstLineOf(obstacle);
}

void NetworkLink::onChosen(fault::GpuRoute route) {
  start_has_failed_ = false;
  if (std::exchange(announced_, route) == route) return;
  if (const std::string& line = gpuHooks().shared_queue; !line.empty() && isNewToThisProcess(line))
    config_.warn(line);
  std::string line = c10::str("GPU tensors cross the network by ", titleOfRoute(route));
  if (route != fault::GpuRoute::tcp && !obstacleToGpuDirect().empty()) {
    line += ", but over UCX's TCP, because there is no RDMA card";
  }
  std::string last_obstacle;
  for (const fault::GpuRoute other : kAllRoutes) {
    if (other == route) break;
    const std::string obstacle = obstacleTo(other);
    const bool is_new = std::exchange(last_obstacle, obstacle) != obstacle;
    line += c10::str("; not by ", titleOfRoute(other), " (", is_new ? obstacle : "likewise", ")");
  }
  if (route == expectedRoute()) return config_.inform(line);
  line += c10::str(". `papilio doctor` checks a host's cards, and PAPILIO_GPU_ROUTE=", name(route),
                   " selects this route without a warning");
  isNewToThisProcess(line) ? config_.warn(line) : config_.inform(line);
}

void NetworkLink::fail(const std::string& why, bool warns) {
  close();
  backoff_.onFailure(steadyNow());
  const std::string line =
      "the connections between the GPUs of the hosts have failed: " + firstLineOf(why) +
      ". The CPU averages between the hosts until they have restarted";
  if (!warns) return config_.inform(line);
  if (std::exchange(last_warning_, line) != line) config_.warn(line);
}

// TCP is the last route, and an ordinary round would use the same network.
void NetworkLink::onCorrupt(fault::GpuRoute route) {
  const bool demotes = route != fault::GpuRoute::tcp;
  if (demotes) gpuCounters().demoted |= bitOf(route);
  close();
  backoff_.onFailure(steadyNow());
  const std::string line =
      c10::str("a checksum has shown that ", titleOfRoute(route),
               " corrupted data, so the call was repeated",
               demotes ? ", and this process will not use that route again" : "",
               ". Check the network cards and the memory of the hosts and their GPUs");
  if (std::exchange(last_warning_, line) != line) config_.warn(line);
}

void NetworkLink::close() {
  tests_.reset();
  network_.reset();
}

}  // namespace papilio::pg
