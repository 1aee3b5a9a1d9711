// Which addresses the others are told, on hosts as people have them.
#include "control/reach.hpp"

#include <gtest/gtest.h>

#include <stdexcept>

namespace papilio::control {
namespace {

using List = std::vector<std::string>;

const LocalAddress kLoopback{"lo", "127.0.0.1", true, false};
const LocalAddress kEth0{"eth0", "10.0.0.3", false, false};
const LocalAddress kEth1{"eth1", "10.1.0.3", false, false};
const LocalAddress kEth0Six{"eth0", "fd00::3", false, false};
const LocalAddress kDocker{"docker0", "172.17.0.1", false, true};

Surroundings host() {
  Surroundings out;
  out.addresses = {kLoopback, kDocker, kEth0, kEth1, kEth0Six};
  return out;
}

List names(const std::vector<LocalAddress>& some) {
  List out;
  for (const auto& local : some) out.push_back(local.interface);
  return out;
}

TEST(Reach, TheWayToTheStoreComesFirst) {
  auto here = host();
  here.default_interface = "eth0";
  here.towards_store = kEth1.address;
  const auto reach = reachOf("", here);
  EXPECT_EQ(reach.listen, "");
  EXPECT_EQ(reach.addresses, (List{"10.1.0.3", "10.0.0.3", "fd00::3", "172.17.0.1", "127.0.0.1"}));
  EXPECT_EQ(reach.local_interface, "lo");
  EXPECT_EQ(reach.why, "the way to the store");
}

TEST(Reach, AStablePublicAddressReplacesTemporaryOnes) {
  const LocalAddress temporary{"eth0", "2001:db8::beef", false, false, true};
  const LocalAddress stable{"eth0", "2001:db8::5", false, false};
  Surroundings here;
  here.addresses = {kLoopback, kEth0, temporary, kEth0Six, stable};
  here.default_interface = "eth0";
  EXPECT_EQ(reachOf("", here).addresses, (List{"10.0.0.3", "2001:db8::5", "fd00::3", "127.0.0.1"}));
  here.towards_store = temporary.address;
  EXPECT_EQ(reachOf("", here).addresses.front(), stable.address);
  EXPECT_EQ(reachOf("", here).outward.back().address, temporary.address);
  here.addresses = {temporary, stable};
  EXPECT_EQ(reachOf("eth0", here).listen, stable.address);
  here.addresses = {temporary, kEth0Six};
  EXPECT_EQ(reachOf("", here).addresses, (List{temporary.address, "fd00::3"}));
}

// The host of the store, whose own name is 127.0.1.1 there; and a store that is a file.
TEST(Reach, WithoutAWayToTheStoreAllAreTold) {
  for (const auto* towards : {"127.0.1.1", "127.0.0.1", "::1", ""}) {
    auto here = host();
    here.towards_store = towards;
    here.default_interface = "eth1";
    auto reach = reachOf("", here);
    EXPECT_EQ(reach.addresses,
              (List{"10.1.0.3", "10.0.0.3", "fd00::3", "172.17.0.1", "127.0.0.1"}));
    EXPECT_EQ(names(reach.outward), (List{"eth1", "eth0", "eth0", "docker0"}));
    here.default_interface = "";
    reach = reachOf("", here);
    EXPECT_EQ(reach.addresses.front(), "10.0.0.3") << "a bridge comes last";
  }
}

TEST(Reach, AHostWithoutNetwork) {
  Surroundings here;
  here.addresses = {kLoopback};
  here.towards_store = "127.0.0.1";
  const auto reach = reachOf("", here);
  EXPECT_EQ(reach.listen, "127.0.0.1");
  EXPECT_EQ(reach.addresses, List{"127.0.0.1"});
  EXPECT_EQ(names(reach.outward), List{});
  EXPECT_EQ(reach.why, "there is no network");
}

TEST(Reach, WhatTheUserChose) {
  for (const auto* wanted : {"eth1", "10.1.0.3"}) {
    auto here = host();
    here.towards_store = kEth0.address;
    here.for_gloo = "eth0";
    const auto reach = reachOf(wanted, here);
    EXPECT_EQ(reach.listen, "10.1.0.3");
    EXPECT_EQ(reach.addresses, List{"10.1.0.3"});
    EXPECT_EQ(names(reach.outward), List{"eth1"});
  }
  EXPECT_EQ(reachOf("lo", host()).addresses, List{"127.0.0.1"});
  EXPECT_EQ(names(reachOf("lo", host()).outward), List{});
}

TEST(Reach, AnUnknownInterfaceIsAnErrorThatListsTheKnownOnes) {
  for (const auto* wanted : {"nosuch0", "203.0.113.9", "lo ", "127.0.0.999"}) {
    try {
      reachOf(wanted, host());
      FAIL() << wanted;
    } catch (const std::invalid_argument& error) {
      const std::string text = error.what();
      EXPECT_NE(text.find(wanted), std::string::npos) << text;
      EXPECT_NE(text.find("lo (127.0.0.1), docker0 (172.17.0.1), eth0"), std::string::npos) << text;
      EXPECT_NE(text.find("PAPILIO_INTERFACE"), std::string::npos) << text;
    }
  }
}

TEST(Reach, VariablesOfOtherLibraries) {
  auto here = host();
  here.towards_store = kEth0.address;
  here.for_gloo = "eth1";
  auto reach = reachOf("", here);
  EXPECT_EQ(reach.addresses, List{"10.1.0.3"});
  EXPECT_EQ(names(reach.outward), List{"eth1"});
  EXPECT_EQ(reach.why, "GLOO_SOCKET_IFNAME");
  here.for_gloo = "ib0";  // of other hosts
  here.for_nccl = "^docker,lo";
  reach = reachOf("", here);
  EXPECT_EQ(reach.addresses, (List{"10.0.0.3", "10.1.0.3", "fd00::3", "127.0.0.1"}));
  EXPECT_EQ(names(reach.outward), (List{"eth0", "eth1", "eth0"}));
  here.for_nccl = "lo";
  here.addresses.push_back({"lo", "::1", true, false});
  EXPECT_EQ(reachOf("", here).listen, "127.0.0.1");
  EXPECT_EQ(reachOf("", here).addresses, List{"127.0.0.1"});
}

TEST(Reach, DataFollowsTheControlConnection) {
  const std::vector<LocalAddress> outward{kEth0, {"eth0:1", "10.0.0.4"}, kEth1, kEth0Six};
  EXPECT_EQ(dataAddress(outward, "fd00::3", "fd00::3").address, "fd00::3");
  EXPECT_EQ(dataAddress(outward, "10.0.0.4", "10.0.0.3").address, "10.0.0.4");
  EXPECT_EQ(dataAddress(outward, "10.0.0.3", "10.1.0.3").address, "10.1.0.3") << "the route back";
  EXPECT_EQ(dataAddress({kEth1}, "10.0.0.3", "10.0.0.3").address, "10.1.0.3")
      << "the user's choice";
  EXPECT_EQ(dataAddress({}, "10.0.0.3", "10.0.0.3").address, "");
}

TEST(Reach, ListsOfInterfaces) {
  const std::vector<LocalAddress> all{kLoopback, kDocker, kEth0, {"eth01", "10.2.0.3"}};
  EXPECT_EQ(names(selected(all, "eth0", false)), List{"eth0"});
  EXPECT_EQ(names(selected(all, "eth0", true)), (List{"eth0", "eth01"}));
  EXPECT_EQ(names(selected(all, "=eth0", true)), List{"eth0"});
  EXPECT_EQ(names(selected(all, "eth01,,lo", false)), (List{"lo", "eth01"}));
  EXPECT_EQ(names(selected(all, "^docker,lo", true)), (List{"eth0", "eth01"}));
  EXPECT_EQ(names(selected(all, "^=eth0", true)), (List{"lo", "docker0", "eth01"}));
  EXPECT_TRUE(selected(all, "ib", true).empty());
}

}  // namespace
}  // namespace papilio::control
