// RDMA cards for tests. While a MockFabric lives, UCX appears to have verbs, a context that asks
// for RDMA gets TCP on loopback instead, and the test decides what happens to its messages.
#pragma once

#include <functional>
#include <string>

#include "ucx_transport/message.hpp"

namespace papilio::ucx::testing {

struct MockFabric {
  MockFabric();
  ~MockFabric();
  MockFabric(const MockFabric&) = delete;
  MockFabric& operator=(const MockFabric&) = delete;

  // Reports an error on every RDMA endpoint, as a card does when its retries are used up.
  static void failEndpoints();

  std::function<bool(Tag)> loses;  // the sender is not told
  int lost = 0;
  bool rejects_cards = false;
  bool resolves_addresses = true;  // otherwise creating an endpoint blocks and then fails
  int timeouts = 0;
  std::string devices;  // what UCX was last given for RDMA
  std::string traffic_class;
};

}  // namespace papilio::ucx::testing
