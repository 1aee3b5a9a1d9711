// Peers in other processes that die or stand still, and strangers on the port.
#include <arpa/inet.h>
#include <gtest/gtest.h>
#include <netinet/in.h>
#include <signal.h>
#include <sys/socket.h>
#include <unistd.h>

#include <algorithm>
#include <filesystem>
#include <fstream>
#include <set>
#include <sstream>

#include "timing.hpp"
#include "ucx_transport/nodes.hpp"

namespace papilio::ucx::testing {
namespace {

using papilio::testing::allowedTime;

constexpr std::size_t kChunk = 256 * 1024;
constexpr std::size_t kSmall = 60'000;  // for a stream

std::size_t mostOf(const std::string& buffer) {
  std::size_t least = 0, usual = 0, most = 64 << 20;  // where the kernel does not say
  std::ifstream("/proc/sys/net/ipv4/" + buffer) >> least >> usual >> most;
  return most;
}

// A parent with data both ways to a child.
struct Pair {
  Node node{1};
  Child child{node};
  SendToken next = 0;

  Pair() {
    node.seen.keep = false;
    node.transport->connect(PeerId{0}, ProcessId{Child::kProcess}, child.address());
  }
  // At most `window` messages: one that a quick reader takes at once is never open.
  void fill(std::size_t window) {
    for (std::size_t i = 0; i < window && node.open() < window; ++i) {
      if (node.send(0, Bytes(64), Bytes(kChunk), next)) ++next;
    }
  }
  // More than the sockets hold, however far the kernel has let them grow.
  void clog() {
    const std::size_t bytes = mostOf("tcp_rmem") + mostOf("tcp_wmem");
    for (std::size_t i = 0; i < bytes / kChunk + 16; ++i) fill(node.open() + 1);
  }
  bool flowing() {
    fill(8);
    return pump({&node}, [&] {
      fill(8);
      return node.seen.received >= 8 && next >= 24 && node.stat("bytes.stream.lent") > 0;
    });
  }
};

TEST(Killed, WithDataBothWaysEverySendCompletesOnce) {
  {
    Node warm(9);
  }
  const auto before = openDescriptors();
  for (int i = 0; i < 5; ++i) {
    Pair pair;
    ASSERT_TRUE(pair.flowing());
    pair.fill(16);
    pair.child.kill(SIGKILL);
    ASSERT_TRUE(pump({&pair.node},
                     [&] { return !pair.node.seen.errors.empty() && pair.node.open() == 0; }));
    EXPECT_EQ(pair.node.seen.errors.size(), 1u);
    EXPECT_EQ(pair.node.seen.done.size(), pair.next);
    EXPECT_EQ(pair.node.seen.errors[0].first, PeerId{0});
    for (const auto& [token, times] : pair.node.seen.done) EXPECT_EQ(times, 1);
    EXPECT_FALSE(pair.node.send(0, Bytes(64), Bytes(10), 100'000));
    pair.node.transport->disconnect(PeerId{0}, true);  // what the engine does a moment later
    for (int k = 0; k < 100; ++k) pair.node.transport->progress();
    EXPECT_EQ(pair.node.seen.errors.size(), 1u) << "once";
    EXPECT_TRUE(pair.node.transport->shutdown(2000));
  }
  EXPECT_EQ(openDescriptors(), before);
}

TEST(Killed, KnownFirstByTheControlPlane) {
  Pair pair;
  ASSERT_TRUE(pair.flowing());
  pair.fill(16);
  pair.child.kill(SIGKILL);
  pair.node.transport->disconnect(PeerId{0}, true);
  ASSERT_TRUE(pump({&pair.node}, [&] { return pair.node.open() == 0; }));
  for (const auto& [token, times] : pair.node.seen.done) EXPECT_EQ(times, 1);
  EXPECT_TRUE(pair.node.transport->shutdown(2000));
}

TEST(Killed, TheOthersGoOn) {
  Pair pair;
  Node other(3);
  pair.node.connect(1, other);
  other.connect(0, pair.node);
  ASSERT_TRUE(pair.flowing());
  pair.child.kill(SIGKILL);
  ASSERT_TRUE(pump({&pair.node, &other}, [&] { return !pair.node.seen.errors.empty(); }));
  ASSERT_TRUE(pair.node.send(1, Bytes(64), Bytes(kChunk), 200'000));
  ASSERT_TRUE(pump({&pair.node, &other}, [&] { return other.seen.received == 1; }));
}

TEST(Stopped, ProgressDoesNotBlockAndTheRestIsSentLater) {
  Pair pair;
  ASSERT_TRUE(pair.flowing());
  pair.child.kill(SIGSTOP);
  // Its socket buffers fill; sends stay open, and every call still returns at once.
  pair.clog();
  pump({&pair.node}, [] { return false; }, 300ms);
  EXPECT_GT(pair.node.open(), 0u);
  const auto begin = std::chrono::steady_clock::now();
  for (int i = 0; i < 1000; ++i) pair.node.transport->progress();
  EXPECT_LT(std::chrono::steady_clock::now() - begin, allowedTime(2s));
  EXPECT_TRUE(pair.node.seen.errors.empty()) << "a stop is no death";
  pair.child.kill(SIGCONT);
  ASSERT_TRUE(pump({&pair.node}, [&] { return pair.node.open() == 0; }));
  for (const auto& [token, times] : pair.node.seen.done) EXPECT_EQ(times, 1);
}

TEST(Stopped, ShutdownIsBounded) {
  {
    Node warm(9);
  }
  const auto before = openDescriptors();
  {
    Pair pair;
    ASSERT_TRUE(pair.flowing());
    pair.child.kill(SIGSTOP);
    pair.clog();
    ASSERT_GT(pair.node.open(), 0u);
    const auto begin = std::chrono::steady_clock::now();
    EXPECT_TRUE(pair.node.transport->shutdown(1000));
    EXPECT_LT(std::chrono::steady_clock::now() - begin, allowedTime(1500ms));
    EXPECT_EQ(pair.node.open(), 0u);
    pair.node.transport.reset();
    EXPECT_LT(std::chrono::steady_clock::now() - begin, allowedTime(2s));
  }
  EXPECT_EQ(openDescriptors(), before);
}

// A TCP socket of this process, as the kernel lists it.
struct Socket {
  std::uint16_t local = 0;
  std::uint16_t remote = 0;
  bool listening = false;
};

std::vector<Socket> socketsOfThisProcess() {
  std::set<std::string> inodes;
  for (const auto& entry : std::filesystem::directory_iterator("/proc/self/fd")) {
    std::error_code error;
    const auto target = std::filesystem::read_symlink(entry, error).string();
    if (target.rfind("socket:[", 0) == 0) inodes.insert(target.substr(8, target.size() - 9));
  }
  const auto port = [](const std::string& address) {
    return static_cast<std::uint16_t>(
        std::stoul(address.substr(address.find(':') + 1), nullptr, 16));
  };
  std::vector<Socket> out;
  std::ifstream table("/proc/self/net/tcp");
  std::string line;
  std::getline(table, line);
  while (std::getline(table, line)) {
    std::istringstream fields(line);
    std::string slot, local, remote, state, skip, inode;
    fields >> slot >> local >> remote >> state >> skip >> skip >> skip >> skip >> skip >> inode;
    if (inodes.contains(inode)) out.push_back({port(local), port(remote), state == "0A"});
  }
  return out;
}

std::set<std::uint16_t> listeningPorts() {
  std::set<std::uint16_t> out;
  for (const auto& socket : socketsOfThisProcess()) {
    if (socket.listening) out.insert(socket.local);
  }
  return out;
}

// How many sockets this process still holds whose other end was one of these ports.
std::size_t socketsTo(const std::set<std::uint16_t>& ports) {
  const auto sockets = socketsOfThisProcess();
  return static_cast<std::size_t>(std::count_if(
      sockets.begin(), sockets.end(), [&](const Socket& s) { return ports.contains(s.remote); }));
}

class Stranger {
 public:
  explicit Stranger(std::uint16_t port) : fd_(socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0)) {
    sockaddr_in address{};
    address.sin_family = AF_INET;
    address.sin_port = htons(port);
    address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    EXPECT_EQ(connect(fd_, reinterpret_cast<sockaddr*>(&address), sizeof address), 0);
    socklen_t size = sizeof address;
    EXPECT_EQ(getsockname(fd_, reinterpret_cast<sockaddr*>(&address), &size), 0);
    port_ = ntohs(address.sin_port);
  }
  ~Stranger() { close(fd_); }
  std::uint16_t port() const { return port_; }
  void say(const Bytes& bytes) {
    static_cast<void>(::send(fd_, bytes.data(), bytes.size(), MSG_NOSIGNAL | MSG_DONTWAIT));
  }

 private:
  int fd_;
  std::uint16_t port_ = 0;
};

TEST(Port, GarbageLeavesNoTraceAndTrafficGoesOn) {
  Node a(1), b(2);
  a.connect(0, b);
  b.connect(0, a);
  a.seen.keep = b.seen.keep = false;
  SendToken next = 0;
  ASSERT_TRUE(a.send(0, Bytes(64), Bytes(kSmall), next++));
  ASSERT_TRUE(pump({&a, &b}, [&] { return b.seen.received == 1; }));
  const auto ports = listeningPorts();
  ASSERT_FALSE(ports.empty());
  std::set<std::uint16_t> strangers;
  for (const auto port : ports) {
    for (unsigned seed = 0; seed < 20; ++seed) {
      Stranger stranger(port);
      strangers.insert(stranger.port());
      const double refused = a.stat("rejected.secret");
      stranger.say(pattern(seed % 2 == 0 ? 100'000 : 8, seed));
      ASSERT_TRUE(pump({&a, &b}, [&] { return a.stat("rejected.secret") == refused + 1; }));
      const auto expected = b.seen.received + 1;
      ASSERT_TRUE(a.send(0, Bytes(64), Bytes(kSmall), next++));
      ASSERT_TRUE(pump({&a, &b}, [&] { return b.seen.received == expected; }));
    }
  }
  // Not a count of all descriptors: a and b may have dialled each other at once, and UCX closes
  // the second of those connections when it likes.
  EXPECT_TRUE(pump({&a, &b}, [&] { return socketsTo(strangers) == 0; }));
  EXPECT_TRUE(a.seen.errors.empty());
  EXPECT_TRUE(b.seen.errors.empty());
}

}  // namespace
}  // namespace papilio::ucx::testing
