#include "slices/rails.hpp"

#include <sys/epoll.h>

#include <algorithm>
#include <cerrno>
#include <system_error>

namespace papilio::slices {

Rail commonRail(const Plan& plan, Rail own, Rank peer, Rail of_peer) {
  const auto node = std::ranges::find_if(
      plan.nodes(), [&](const fault::Node& candidate) { return candidate.ranks.contains(peer); });
  const std::uint32_t size = node->ranks.count();
  const bool keeps_own = size == plan.nodeSize() ? plan.me() < peer : size < plan.nodeSize();
  return keeps_own ? own : of_peer;
}

RailRoutes::RailRoutes(const std::map<Rank, Rail>& common, const Open& open) {
  for (const auto& [peer, rail] : common) {
    std::unique_ptr<AddressedRoute>& route = by_rail_[rail];
    if (!route) route = open(rail);
    by_peer_[peer] = route.get();
  }
}

void RailRoutes::poll(std::vector<std::uint32_t>& ended) {
  for (const auto& [rail, route] : by_rail_) route->poll(ended);
}

int RailRoutes::arm() {
  if (by_rail_.size() == 1) return by_rail_.begin()->second->arm();
  if (!events_) events_ = engine::Descriptor(epoll_create1(EPOLL_CLOEXEC));
  for (const auto& [rail, route] : by_rail_) {
    const int descriptor = route->arm();
    if (descriptor < 0) return -1;
    epoll_event event{EPOLLIN, {.fd = descriptor}};
    if (epoll_ctl(events_.get(), EPOLL_CTL_ADD, descriptor, &event) != 0 && errno != EEXIST) {
      throw std::system_error(errno, std::generic_category(), "watching a rail");
    }
  }
  return events_.get();
}

std::uint64_t RailRoutes::progress() const {
  std::uint64_t total = 0;
  for (const auto& [rail, route] : by_rail_) total += route->progress();
  return total;
}

}  // namespace papilio::slices
