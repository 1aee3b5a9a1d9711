// The choice between RDMA and TCP, with mocks of sysfs and of the fabric.
#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <unistd.h>

#include <filesystem>
#include <fstream>
#include <optional>

#include "ucx_transport/mock_fabric.hpp"
#include "ucx_transport/nodes.hpp"

namespace papilio::ucx::testing {
namespace {

using ::testing::AllOf;
using ::testing::ElementsAre;
using ::testing::HasSubstr;
using ::testing::IsEmpty;

constexpr const char* kRdma = "ucx rc_mock/card0:1";
constexpr const char* kTcp = "ucx tcp/lo";
constexpr std::size_t kBytes = 100'000;
constexpr unsigned kMessages = 6;

class Rdma : public ::testing::Test {
 protected:
  Rdma() {
    write("sys/class/infiniband/card0/ports/1/state", "4: ACTIVE");
    write("sys/class/infiniband/card0/ports/2/state", "1: DOWN");
    write("sys/class/infiniband/card1/ports/1/state", "4: ACTIVE");
    write("dev/infiniband/uverbs0", "");
  }
  ~Rdma() override {
    std::filesystem::remove_all(root);
    for (const char* name : {"PAPILIO_RDMA", "PAPILIO_UCX_TLS", "PAPILIO_UCX_NET_DEVICES",
                             "NCCL_IB_HCA", "NCCL_IB_TC"}) {
      unsetenv(name);
    }
  }

  void write(const std::string& path, const std::string& text) const {
    std::filesystem::create_directories((root / path).parent_path());
    std::ofstream(root / path) << text << '\n';
  }

  void plug(const std::string& link, const std::string& place, int numa_node) const {
    write("sys/devices/" + place + "/numa_node", std::to_string(numa_node));
    std::filesystem::create_directories((root / link).parent_path());
    std::filesystem::create_directory_symlink(root / "sys/devices" / place, root / link);
  }

  Config config(std::uint64_t rank) {
    Config out;
    out.self = ProcessId{rank};
    out.name = "rank " + std::to_string(rank);
    out.net_devices = "lo";
    out.warn = [this](const std::string& line) { warnings.push_back(line); };
    out.rdma = rdmaOfThisProcess();
    out.rdma.host = inspectRdmaHost(root);
    out.rdma.host.can_lock_memory = can_lock_memory;
    return out;
  }

  void start(const Config& first, const Config& second) {
    a.emplace(first);
    b.emplace(second);
    const Bytes of_a = a->transport->setRoute(b->process, route);
    a->transport->connect(PeerId{0}, b->process, b->transport->setRoute(a->process, route));
    b->transport->connect(PeerId{0}, a->process, of_a);
  }
  void start() { start(config(1), config(2)); }

  bool until(const std::function<bool()>& done) { return pump({&*a, &*b}, done); }
  bool reaches(const std::string& node) {
    return until([&] { return a->transport->transportName(PeerId{0}) == node; });
  }

  // Every message arrives once and intact, and every send completes once.
  void transfer(const std::function<void()>& meanwhile = [] {}) {
    for (unsigned i = 0; i < kMessages; ++i) {
      sent.push_back(pattern(kBytes, static_cast<unsigned>(sent.size())));
      ASSERT_TRUE(a->send(0, Bytes(8), sent.back(), sent.size()));
    }
    meanwhile();
    ASSERT_TRUE(
        until([&] { return a->seen.finished >= sent.size() && b->seen.received >= sent.size(); }));
    std::multiset<Bytes> arrived;
    for (const auto& message : b->seen.messages) arrived.insert(message.payload);
    EXPECT_TRUE(arrived == std::multiset<Bytes>(sent.begin(), sent.end()));
    for (const auto& [token, times] : a->seen.done) {
      EXPECT_TRUE(times == 1 && a->seen.delivered[token]) << token;
    }
    EXPECT_THAT(a->seen.errors, IsEmpty());
  }

  void expectTcp() {
    transfer();
    EXPECT_TRUE(reaches(kTcp));
    EXPECT_EQ(a->stat("bytes.rdma.sent"), 0);
  }
  void expectSilentTcp() {
    start();
    expectTcp();
    EXPECT_THAT(warnings, IsEmpty());
    EXPECT_EQ(fabric->devices, "");
  }
  void expectObstacle(const std::string& why) {
    start();
    expectTcp();
    EXPECT_THAT(warnings, ElementsAre(AllOf(HasSubstr("rank 1 uses TCP"), HasSubstr(why)),
                                      AllOf(HasSubstr("rank 2 uses TCP"), HasSubstr(why))));
    EXPECT_THAT([&] { probeRdma(config(3)); },
                ::testing::ThrowsMessage<std::runtime_error>(HasSubstr(why)));
  }

  const std::filesystem::path root = ::testing::TempDir() + "rdma" + std::to_string(getpid());
  std::optional<MockFabric> fabric{std::in_place};
  bool can_lock_memory = true;
  engine::Route route{"lo", "127.0.0.1"};  // a peer with a route counts as remote
  std::vector<std::string> warnings;
  std::vector<Bytes> sent;
  std::optional<Node> a, b;
};

TEST_F(Rdma, ActivePortsAreUsedByDefault) {
  start();
  ASSERT_TRUE(reaches(kRdma));
  transfer();
  EXPECT_EQ(fabric->devices, "card0:1,card1:1");
  EXPECT_GT(a->stat("bytes.rdma.sent"), 0);
  EXPECT_THAT(warnings, IsEmpty());
}

TEST_F(Rdma, AListOfCardsAppliesToTheProbeAndLeavesTcpAlone) {
  for (const char* list : {"card1:1,card9:1", "card1", "^card0:1", "card1:1,lo"}) {
    setenv("PAPILIO_UCX_NET_DEVICES", list, 1);
    fabric->devices.clear();
    EXPECT_EQ("ucx " + probeRdma(config(1)), kRdma);
    EXPECT_EQ(fabric->devices, "card1:1") << list;
    start();
    EXPECT_TRUE(reaches(kRdma)) << list;
  }
}

// Two root complexes belong to NUMA node 0 and one to node 1. Cards 0 and 1 share a PCIe switch.
TEST_F(Rdma, AGpuGetsTheActivePortsWithTheFewestBridgesInBetween) {
  const auto portsNear = [&](const std::string& bridges, const std::string& gpu, int numa_node) {
    std::filesystem::remove_all(root / "sys/bus");
    plug("sys/bus/pci/devices/" + gpu, bridges + "/" + gpu, numa_node);
    return inspectRdmaHost(root).portsNear(gpu, root);
  };
  const std::string pcie_switch = "pci0000:00/0000:00:01.0/0000:01:00.0";
  write("sys/class/infiniband/card2/ports/1/state", "4: ACTIVE");
  plug("sys/class/infiniband/card0/device", pcie_switch + "/0000:02:00.0/0000:03:00.0", 0);
  plug("sys/class/infiniband/card1/device", pcie_switch + "/0000:02:01.0/0000:06:00.0", 0);
  plug("sys/class/infiniband/card2/device", "pci0000:80/0000:80:01.0/0000:81:00.0", 1);

  EXPECT_THAT(portsNear(pcie_switch + "/0000:02:00.0", "0000:04:00.0", 0), ElementsAre("card0:1"));
  EXPECT_THAT(portsNear(pcie_switch + "/0000:02:02.0", "0000:08:00.0", 0),
              ElementsAre("card0:1", "card1:1"));
  EXPECT_THAT(portsNear("pci0000:80/0000:80:02.0", "0000:82:00.0", 1), ElementsAre("card2:1"));
  EXPECT_THAT(portsNear("pci0000:40/0000:40:01.0", "0000:41:00.0", 0),
              ElementsAre("card0:1", "card1:1"));
  EXPECT_THAT(inspectRdmaHost(root).portsNear("0000:ff:00.0", root),
              ElementsAre("card0:1", "card1:1", "card2:1"));

  write("sys/class/infiniband/card0/ports/1/state", "1: DOWN");
  EXPECT_THAT(portsNear(pcie_switch + "/0000:02:00.0", "0000:04:00.0", 0), ElementsAre("card1:1"));
  setenv("PAPILIO_UCX_NET_DEVICES", "card2", 1);
  EXPECT_THAT(inspectRdmaHost(root).portsNear("0000:04:00.0", root), ElementsAre("card2:1"));
}

// A virtual machine shows no bridges. Its disk is another kind of device, and takes no card.
TEST_F(Rdma, GpusWithTheSameNearestPortsDivideThem) {
  const auto addGpu = [&](const std::string& name) {
    plug("sys/bus/pci/devices/" + name, "bus/" + name, 0);
    write("sys/devices/bus/" + name + "/class", "0x030200");
  };
  const auto portsOf = [&](const char* gpu) { return inspectRdmaHost(root).portsNear(gpu, root); };
  plug("sys/class/infiniband/card0/device", "bus/card0", 0);
  plug("sys/class/infiniband/card1/device", "bus/card1", 0);
  plug("sys/bus/pci/devices/disk", "bus/disk", 0);
  addGpu("gpu0");
  EXPECT_THAT(portsOf("gpu0"), ElementsAre("card0:1", "card1:1"));
  addGpu("gpu1");
  EXPECT_THAT(portsOf("gpu0"), ElementsAre("card0:1"));
  EXPECT_THAT(portsOf("gpu1"), ElementsAre("card1:1"));
  addGpu("gpu2");
  addGpu("gpu3");
  EXPECT_THAT(portsOf("gpu1"), ElementsAre("card0:1"));
  EXPECT_THAT(portsOf("gpu2"), ElementsAre("card1:1"));
  EXPECT_THAT(devicesLike("gpu2", root), ElementsAre("gpu0", "gpu1", "gpu2", "gpu3"));
}

TEST_F(Rdma, TheCardsOfNcclAreTheDefault) {
  write("sys/class/infiniband/card10/ports/1/state", "4: ACTIVE");
  const auto portsWith = [&](const char* list) {
    setenv("NCCL_IB_HCA", list, 1);
    return inspectRdmaHost(root).activePorts();
  };
  EXPECT_THAT(portsWith("card1"), ElementsAre("card1:1", "card10:1"));
  EXPECT_THAT(portsWith("=card1,card0:2"), ElementsAre("card1:1"));
  EXPECT_THAT(portsWith("^card1"), ElementsAre("card0:1"));
  EXPECT_THAT(portsWith("^=card1:1"), ElementsAre("card0:1", "card10:1"));
  EXPECT_THAT(portsWith(""), ElementsAre("card0:1", "card1:1", "card10:1"));
  EXPECT_THAT(portsWith("other"), IsEmpty());
  EXPECT_THAT(inspectRdmaHost(root).obstacle(), HasSubstr("NCCL_IB_HCA selects no RDMA port"));
  setenv("PAPILIO_UCX_NET_DEVICES", "card0", 1);
  EXPECT_THAT(portsWith("card1"), ElementsAre("card0:1"));
}

TEST_F(Rdma, TheTrafficClassOfNcclIsTheDefault) {
  for (const std::string value : {"106", "-1"}) {
    setenv("NCCL_IB_TC", value.c_str(), 1);
    fabric->traffic_class.clear();
    probeRdma(config(1));
    EXPECT_EQ(fabric->traffic_class, value == "-1" ? "" : value);
  }
}

TEST_F(Rdma, AHostWithoutCardsIsNotWarned) {
  std::filesystem::remove_all(root);
  expectSilentTcp();
}

TEST_F(Rdma, AJobOnOneHostOpensNoCard) {
  route = {};
  setenv("MASTER_ADDR", "127.0.0.1", 1);
  expectSilentTcp();
  unsetenv("MASTER_ADDR");
}

TEST_F(Rdma, CardsOpenBeforeTheFirstHandshake) {
  const Node node(config(1));
  EXPECT_EQ(fabric->devices, "card0:1,card1:1");
}

TEST_F(Rdma, CanBeTurnedOff) {
  setenv("PAPILIO_RDMA", "OFF", 1);
  expectSilentTcp();
  setenv("PAPILIO_RDMA", "never", 1);
  EXPECT_THROW(rdmaOfThisProcess(), std::invalid_argument);
}

TEST_F(Rdma, TheUsersTransportsAreKept) {
  setenv("PAPILIO_UCX_TLS", "tcp", 1);
  expectSilentTcp();
}

TEST_F(Rdma, TheUsersInterfaceIsKept) {
  setenv("PAPILIO_UCX_NET_DEVICES", "lo", 1);
  expectSilentTcp();
}

TEST_F(Rdma, ReportsThatTheUcxOfPypiHasNoVerbs) {
  fabric.reset();
  setenv("PAPILIO_UCX_NET_DEVICES", "card0:1", 1);
  expectObstacle("has no verbs support");
}

TEST_F(Rdma, ReportsPortsThatAreDown) {
  write("sys/class/infiniband/card0/ports/1/state", "2: INIT");
  write("sys/class/infiniband/card1/ports/1/state", "1: DOWN");
  expectObstacle("no RDMA port is active (card0:1 is INIT)");
}

TEST_F(Rdma, ReportsAContainerWithoutDeviceFiles) {
  std::filesystem::remove_all(root / "dev");
  expectObstacle("/dev/infiniband/uverbs*");
}

TEST_F(Rdma, ReportsTheMemlockLimit) {
  can_lock_memory = false;
  expectObstacle("memlock limit is below 256 MiB");
}

TEST_F(Rdma, ReportsACardThatUcxRejects) {
  fabric->rejects_cards = true;
  expectObstacle("UCX cannot use card0:1");
}

TEST_F(Rdma, ReportsPeersWithoutCardsOnce) {
  const Config first = config(1);
  std::filesystem::remove_all(root);
  start(first, config(2));
  expectTcp();
  Node third(config(3));
  a->transport->setRoute(third.process, route);
  a->connect(1, third);
  EXPECT_THAT(warnings, ElementsAre(HasSubstr("to reach rank 2: that peer offers no RDMA card")));
}

using SlowRdma = Rdma;
TEST_F(SlowRdma, ReportsAFabricThatDoesNotConnect) {
  fabric->loses = [](Tag) { return true; };
  start();
  expectTcp();
  ASSERT_TRUE(until([&] { return warnings.size() == 2; }));
  EXPECT_THAT(warnings, ::testing::Each(HasSubstr("the RDMA connection does not answer")));
}

TEST_F(Rdma, BlocksOncePerUnresolvedHostAndThreeTimesAtMost) {
  fabric->resolves_addresses = false;
  a.emplace(config(1));
  std::uint32_t peer = 1;
  for (const auto& [host, attempts] : {std::pair{"w", 1}, {"w", 0}, {"x", 1}, {"y", 1}, {"z", 0}}) {
    Config other = config(++peer);
    other.name += std::string(" on ") + host;
    b.emplace(other);
    fabric->timeouts = 0;
    const Bytes of_a = a->transport->setRoute(b->process, route);
    a->transport->connect(PeerId{peer}, b->process, b->transport->setRoute(a->process, route));
    b->transport->connect(PeerId{0}, a->process, of_a);
    ASSERT_TRUE(a->send(peer, Bytes(8), {}, peer) && b->send(0, Bytes(8), {}, peer));
    ASSERT_TRUE(until([&] { return a->seen.received == peer - 1 && b->seen.received == 1; }));
    EXPECT_EQ(fabric->timeouts, 1 + attempts) << "including the peer's attempt; " << other.name;
  }
}

TEST_F(Rdma, LostMessagesAreRepeatedAndRdmaResumes) {
  start();
  ASSERT_TRUE(reaches(kRdma));
  fabric->loses = [](Tag tag) { return tag.kind == Kind::numbered && tag.number % 2 == 0; };
  transfer();
  EXPECT_EQ(fabric->lost, kMessages / 2);
  fabric->loses = nullptr;
  ASSERT_TRUE(reaches(kRdma));
  transfer();
  EXPECT_GT(a->stat("bytes.rdma.sent"), kBytes);
}

TEST_F(Rdma, LostAcknowledgementsCauseNoDuplicates) {
  start();
  ASSERT_TRUE(reaches(kRdma));
  fabric->loses = [](Tag tag) { return tag.kind != Kind::numbered; };
  transfer();
  EXPECT_GT(fabric->lost, 0);
  expectTcp();
}

TEST_F(Rdma, AFailedEndpointLosesNeitherMessagesNorThePeer) {
  start();
  ASSERT_TRUE(reaches(kRdma));
  fabric->loses = [](Tag) { return true; };
  transfer(MockFabric::failEndpoints);
  EXPECT_GE(fabric->lost, kMessages);
  expectTcp();
}

TEST_F(Rdma, UnacknowledgedSendsCompleteAtShutdown) {
  start();
  ASSERT_TRUE(reaches(kRdma));
  fabric->loses = [](Tag) { return true; };
  ASSERT_TRUE(a->send(0, Bytes(8), Bytes(8), 1));
  EXPECT_EQ(a->seen.finished, 0U);
  EXPECT_TRUE(a->transport->shutdown(10'000));
  EXPECT_EQ(a->seen.finished, 1U);
}

}  // namespace
}  // namespace papilio::ucx::testing
