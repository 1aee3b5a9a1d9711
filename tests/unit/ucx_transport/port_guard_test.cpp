// Who gets through to a worker's TCP port.
#include <gtest/gtest.h>
#include <netinet/in.h>
#include <sys/socket.h>

#include <algorithm>
#include <cstring>
#include <memory>

#include "tcp_transport/sockets.hpp"
#include "ucx_transport/library.hpp"
#include "ucx_transport/nodes.hpp"
#include "ucx_transport/settings.hpp"
#include "ucx_transport/transport_address.hpp"
#include "ucx_transport/ucx_context.hpp"

namespace papilio::ucx::testing {
namespace {

Config configOf(std::uint64_t process, unsigned job) {
  Config config;
  config.self = ProcessId{process};
  config.net_devices = "lo";
  config.signer = signerOf(job);
  return config;
}

// Sends the token and the beginning of UCX's handshake, for whose rest UCX would wait.
engine::Descriptor dial(const sockaddr_storage& port, std::span<const std::byte> token) {
  engine::Descriptor out(socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0));
  EXPECT_EQ(connect(out.get(), reinterpret_cast<const sockaddr*>(&port), sizeof(sockaddr_in)), 0);
  constexpr std::uint64_t kMagic = 0xCAFEBABE12345678;
  Bytes packet(token.size() + sizeof kMagic);
  std::memcpy(std::ranges::copy(token, packet.data()).out, &kMagic, sizeof kMagic);
  EXPECT_EQ(send(out.get(), packet.data(), packet.size(), 0), std::ssize(packet));
  return out;
}

bool isClosed(const engine::Descriptor& connection) {
  char byte = 0;
  return recv(connection.get(), &byte, 1, MSG_DONTWAIT) >= 0 || errno != EAGAIN;
}

TEST(PortGuard, OnlyTheTokenOfThisJobAndPortIsAccepted) {
  const tcp::Opening opening;
  Node node(configOf(1, 1));
  const sockaddr_storage port = opening.listening().at(0);
  sockaddr_storage other = port;
  ++reinterpret_cast<sockaddr_in&>(other).sin_port;

  const auto member = dial(port, signerOf(1)(nameOf(port)));
  const std::array strangers{dial(port, {}), dial(port, signerOf(2)(nameOf(port))),
                             dial(port, signerOf(1)(nameOf(other)))};
  EXPECT_TRUE(pump({&node}, [&] { return std::ranges::all_of(strangers, isClosed); }));
  EXPECT_EQ(node.stat("rejected.secret"), 3);
  EXPECT_FALSE(isClosed(member));
}

TEST(PortGuard, ASilentConnectionDelaysNobody) {
  const tcp::Opening opening;
  Node a(configOf(1, 1)), b(configOf(2, 1));
  std::vector<engine::Descriptor> silent;
  for (const sockaddr_storage& port : opening.listening()) {
    const int fd = silent.emplace_back(socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0)).get();
    ASSERT_EQ(connect(fd, reinterpret_cast<const sockaddr*>(&port), sizeof(sockaddr_in)), 0);
  }
  a.connect(0, b);
  b.connect(0, a);
  ASSERT_TRUE(a.send(0, pattern(64, 1), pattern(100, 2), 1));
  EXPECT_TRUE(pump({&a, &b}, [&] { return b.seen.received == 1; }));
  EXPECT_EQ(silent.size(), 2U);
  EXPECT_EQ(b.stat("rejected.secret"), 0);
}

TEST(PortGuard, AnotherUserOfUcxIsLeftAlone) {
  const Node node(configOf(1, 1));
  const SettingsPtr settings = settingsWith({{"TLS", "tcp"}, {"NET_DEVICES", "lo"}});
  ucp_params_t features{};
  features.field_mask = UCP_PARAM_FIELD_FEATURES;
  features.features = UCP_FEATURE_AM;
  ucp_context_h context = nullptr;
  ASSERT_EQ(
      library.ucp_init_version(kUcxMajor, kOldestUcxMinor, &features, settings.get(), &context),
      UCS_OK);
  const ContextPtr owner(context);
  std::array<WorkerPtr, 2> workers;
  for (WorkerPtr& worker : workers) {
    const ucp_worker_params_t defaults{};
    ASSERT_EQ(library.ucp_worker_create(context, &defaults, std::out_ptr(worker)), UCS_OK);
  }
  bool has_arrived = false;
  ucp_am_handler_param_t handler{};
  handler.field_mask = UCP_AM_HANDLER_PARAM_FIELD_ID | UCP_AM_HANDLER_PARAM_FIELD_CB |
                       UCP_AM_HANDLER_PARAM_FIELD_ARG;
  handler.id = kMessageId;
  handler.cb = [](void* flag, auto...) {
    *static_cast<bool*>(flag) = true;
    return UCS_OK;
  };
  handler.arg = &has_arrived;
  ASSERT_EQ(library.ucp_worker_set_am_recv_handler(workers[1].get(), &handler), UCS_OK);

  ucp_address_t* address = nullptr;
  std::size_t size = 0;
  ASSERT_EQ(library.ucp_worker_get_address(workers[1].get(), &address, &size), UCS_OK);
  ucp_ep_params_t peer{};
  peer.field_mask = UCP_EP_PARAM_FIELD_REMOTE_ADDRESS;
  peer.address = address;
  ucp_ep_h endpoint = nullptr;
  ASSERT_EQ(library.ucp_ep_create(workers[0].get(), &peer, &endpoint), UCS_OK);
  library.ucp_worker_release_address(workers[1].get(), address);
  const ucp_request_param_t none{};
  void* request = library.ucp_am_send_nbx(endpoint, kMessageId, nullptr, 0, nullptr, 0, &none);
  const auto end = std::chrono::steady_clock::now() + kPatience;
  while (!has_arrived && std::chrono::steady_clock::now() < end) {
    for (const WorkerPtr& worker : workers) library.ucp_worker_progress(worker.get());
  }
  if (UCS_PTR_IS_PTR(request)) library.ucp_request_free(request);
  EXPECT_TRUE(has_arrived);
  EXPECT_EQ(node.stat("rejected.secret"), 0);
}

}  // namespace
}  // namespace papilio::ucx::testing
