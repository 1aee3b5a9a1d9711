#include "linked/pool.hpp"

#include <gtest/gtest.h>

#include <thread>

#include "shm_transport/shm_transport.hpp"

namespace papilio::testing {

namespace {

tls::Identity invite(std::uint16_t slot, bool miner) {
  const tls::Key owner{};
  const tls::Key seed = tls::randomSeed();
  const auto ticket = tls::issueTicket(owner, {tls::publicKey(seed), slot, slot, 1, miner});
  return tls::makeIdentity(tls::publicKey(owner), ticket, seed, tls::randomSeed());
}

}  // namespace

Member::Member(std::uint16_t slot, bool miner) {
  const std::string host = "host " + std::to_string(slot);
  engine::EngineConfig config;
  config.transports.transport = [&](engine::TransportObserver& observer, ProcessId self) {
    shm::Config transport;
    transport.self = self;
    transport.host_id = host;
    transport.use = shm::Use::only;
    return shm::makeTransport(std::move(transport), observer, {});
  };
  config.transports.control = [&](engine::ControlObserver& observer, engine::PeerHello self,
                                  engine::DriveLock& lock) {
    control::Config plane;
    plane.self = std::move(self);
    plane.network = plane.self.host_id = host;
    plane.listen_address = "127.0.0.1";
    plane.addresses = {plane.listen_address};
    plane.apart = plane.encrypted = plane.exposed = true;
    plane.identity = invite(slot, miner);
    plane.access = access;
    return control::makeControlPlane(std::move(plane), observer, lock);
  };
  engine = engine::Engine::start(std::move(config));
}

Member::~Member() {
  group.reset();
  engine->shutdown();
}

std::vector<control::LinkInfo> Member::links() const {
  return withLinks([](const control::LinkService& service) { return service.list(); });
}

control::Introduction Member::dial(const Member& other) const {
  std::promise<control::Introduction> found;
  withLinks([&](control::LinkService& service) {
    service.introduce(control::placesIn(other.engine->localRecord()),
                      [&](const control::Introduction& result) { found.set_value(result); });
  });
  return found.get_future().get();
}

Pool::Pool(std::uint16_t validators, std::uint16_t miners) {
  for (std::uint16_t rank = 0; rank < validators + miners; ++rank) {
    members_.push_back(std::make_unique<Member>(rank, rank >= validators));
    if (rank >= validators) miners_.insert(Rank{rank});
    for (std::uint16_t other = 0; other < std::min(rank, validators); ++other) {
      EXPECT_EQ(members_.back()->dial(*members_[other]).why, "");
    }
  }
}

void Pool::enter(std::uint32_t rank) {
  engine::GroupConfig config;
  config.name = "pool";
  config.id = GroupId{1};
  config.rank = Rank{rank};
  config.size = size();
  for (const auto& member : members_) config.records.push_back(member->engine->localRecord());
  config.options.internet = true;
  config.options.miners = miners_;
  config.options.patience = kLongestWait;
  members_[rank]->group = members_[rank]->engine->createGroup(std::move(config));
}

void Pool::enterAll() {
  for (std::uint32_t rank = 0; rank < size(); ++rank) enter(rank);
  for (const auto& member : members_) EXPECT_TRUE(member->group->waitReady(kLongestWait).empty());
}

std::vector<std::size_t> Pool::linkCounts() const {
  std::vector<std::size_t> counts;
  counts.reserve(members_.size());
  for (const auto& member : members_) counts.push_back(member->links().size());
  return counts;
}

bool eventually(const std::function<bool()>& condition) {
  const auto deadline = std::chrono::steady_clock::now() + kLongestWait;
  while (!condition()) {
    if (std::chrono::steady_clock::now() > deadline) return false;
    std::this_thread::yield();
  }
  return true;
}

}  // namespace papilio::testing
