// Address records and local addresses.
#include "control/record.hpp"

#include <arpa/inet.h>
#include <gtest/gtest.h>
#include <netinet/in.h>

#include <algorithm>

#include "control/addresses.hpp"
#include "control/control_plane.hpp"
#include "core/view.hpp"

namespace papilio::control {
namespace {

Endpoint endpoint(const char* text) {
  if (const auto parsed = parseEndpoint(text)) return *parsed;
  return {asio::ip::make_address("10.0.0.3"), 0};
}

TEST(Record, ComesBackAsItWas) {
  const std::vector<Endpoint> places{endpoint("10.0.0.3:41532"), endpoint("[fd00::3]:65535"),
                                     endpoint("127.0.0.1:1")};
  for (const bool flag : {false, true}) {
    Record written{places, ProcessId{0xfedcba9876543210}, 0xabcdef, 0x1234, flag};
    written.sees_gpu = !flag;
    const auto text = formatRecord(written);
    EXPECT_EQ(seesGpu(text), !flag);
    const auto record = parseRecord(text);
    EXPECT_EQ(record.process, ProcessId{0xfedcba9876543210});
    EXPECT_EQ(record.host, 0xabcdefu);
    EXPECT_EQ(hostOf(text), 0xabcdefu);
    EXPECT_EQ(record.network, 0x1234u);
    EXPECT_EQ(keepsApart(text), flag);
    EXPECT_EQ(record.endpoints, places);
    EXPECT_EQ(placesIn(text), "10.0.0.3:41532, [fd00::3]:65535, 127.0.0.1:1");
  }
}

TEST(Record, RefusesEverythingElse) {
  const auto good = formatRecord({{endpoint("10.0.0.3:5")}, ProcessId{1}, 2, 3});
  std::vector<std::string> bad{"",         " ",        "papilio4",    "papilio4 ", "papilio4 ab",
                               good + " ", good + "A", good + "AAAA", " " + good,  "\n" + good,
                               good + good};
  for (std::size_t size = 0; size < good.size(); ++size) bad.push_back(good.substr(0, size));
  bad.push_back(formatRecord({{endpoint("10.0.0.3:0")}, ProcessId{1}, 2, 3}));
  bad.push_back(formatRecord({{}, ProcessId{1}, 2, 3}));
  for (const auto& text : bad) {
    EXPECT_THROW(parseRecord(text), std::invalid_argument) << "'" << text << "'";
  }
  // No other text means a record: what parses is what formatRecord() makes.
  for (std::size_t at = 0; at < good.size(); ++at) {
    for (const char other : {'A', 'f', '/', '=', ' ', '\0', '\xff'}) {
      auto text = good;
      text[at] = other;
      try {
        EXPECT_EQ(formatRecord(parseRecord(text)), text);
      } catch (const std::invalid_argument&) {
      }
    }
  }
}

// Records travel in the view changes that admit new members.
TEST(Record, FitsIntoAControlMessage) {
  std::vector<Endpoint> places;
  for (int i = 0; i < 20; ++i) {
    places.push_back(endpoint("[2001:db8:1111:2222:3333:4444:5555:6666]:65535"));
    places.push_back(endpoint("198.51.100.200:65535"));
  }
  const auto text = formatRecord({places, ProcessId{~0ULL}, ~0ULL, ~0U, true});
  EXPECT_LE(text.size(), kMaxRecordBytes);
  const auto back = parseRecord(text).endpoints;
  ASSERT_GE(back.size(), 4u);
  EXPECT_EQ(back[0], places[0]);
  EXPECT_EQ(back[1], places[1]);
}

TEST(Record, PublicAddresses) {
  for (const auto* text : {"198.51.100.1", "172.32.0.1:5", "100.128.0.1", "[2001:db8::1]:5"}) {
    EXPECT_TRUE(isPublic(text)) << text;
  }
  for (const auto* text : {"", "host", "10.1.2.3:5", "172.31.0.1", "192.168.7.2", "100.64.0.1",
                           "127.0.1.1", "::1", "fd00::3", "::ffff:10.0.0.1"}) {
    EXPECT_FALSE(isPublic(text)) << text;
  }
}

TEST(Record, OneEndIsEnoughToRequireALinkBetweenHosts) {
  const Record plain{{endpoint("10.0.0.3:5")}, ProcessId{1}, 1, 1};
  const Record remote{{endpoint("10.0.0.4:5")}, ProcessId{2}, 2, 2};
  EXPECT_FALSE(usesLink(plain, remote));
  for (const auto flag : {&Record::encrypted, &Record::exposed}) {
    Record flagged = plain;
    flagged.*flag = true;
    flagged = parseRecord(formatRecord(flagged));
    EXPECT_TRUE(usesLink(flagged, remote) && usesLink(remote, flagged));
    EXPECT_FALSE(usesLink(flagged, plain));
    EXPECT_EQ(linkUseOf({formatRecord(flagged), "", formatRecord(remote)}).internet,
              flagged.exposed);
  }
}

TEST(Record, Endpoints) {
  for (const auto* text : {"10.0.0.3:5", "[fd00::3]:65535"})
    EXPECT_EQ(textOf(endpoint(text)), text);
  for (const auto* text : {"", "10.0.0.3", "10.0.0.3:", "10.0.0.3:0", "10.0.0.3:65536", ":1",
                           "10.0.0.3:1x", "10.0.0.3:-1", "[10.0.0.3]:1", "fd00::3:1", "host:1"}) {
    EXPECT_FALSE(parseEndpoint(text)) << text;
  }
}

// Loopback joins those that share it, and never leads from one host to another.
TEST(Record, WaysToAProcess) {
  const Record record{{endpoint("10.0.0.3:5"), endpoint("127.0.0.1:5"), endpoint("[fd00::3]:5")},
                      ProcessId{1},
                      2,
                      3};
  EXPECT_EQ(textOf(waysTo(record, 3)), "127.0.0.1:5, 10.0.0.3:5, [fd00::3]:5");
  EXPECT_EQ(textOf(waysTo(record, 4)), "10.0.0.3:5, [fd00::3]:5");
}

TEST(Record, AnErrorDoesNotRepeatMegabytes) {
  try {
    parseRecord(std::string(1 << 20, 'x'));
    FAIL();
  } catch (const std::invalid_argument& error) {
    EXPECT_LT(std::string(error.what()).size(), 400u);
  }
}

TEST(Addresses, TextOfBothFamiliesAndOfNeither) {
  sockaddr_in four{};
  four.sin_family = AF_INET;
  four.sin_addr.s_addr = htonl(0x0a000003);
  EXPECT_EQ(textOf(reinterpret_cast<const sockaddr*>(&four)), "10.0.0.3");
  sockaddr_in6 six{};
  six.sin6_family = AF_INET6;
  six.sin6_addr = in6addr_loopback;
  EXPECT_EQ(textOf(reinterpret_cast<const sockaddr*>(&six)), "::1");
  sockaddr other{};
  other.sa_family = AF_UNIX;
  EXPECT_EQ(textOf(&other), "");
}

TEST(Addresses, HostIdentityIsStableAndNotEmpty) {
  EXPECT_EQ(hostIdentity(), hostIdentity());
  EXPECT_GT(hostIdentity().size(), 30u);
  EXPECT_NE(networkIdentity(), hostIdentity());
}

TEST(Addresses, OfThisHost) {
  const auto all = localAddresses();
  const auto loopback = std::find_if(
      all.begin(), all.end(), [](const auto& local) { return local.address == "127.0.0.1"; });
  ASSERT_NE(loopback, all.end());
  EXPECT_TRUE(loopback->loopback);
  EXPECT_EQ(loopback->interface, "lo");
  EXPECT_EQ(addressTowards("127.0.0.1"), "127.0.0.1");
  EXPECT_EQ(addressTowards(""), "");
}

}  // namespace
}  // namespace papilio::control
