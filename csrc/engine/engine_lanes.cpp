// What the two lanes report to the engine, and how messages get onto the data lane.
#include <algorithm>
#include <utility>

#include "engine/device_work.hpp"
#include "engine/engine_core.hpp"

namespace papilio::engine {

namespace {

// Says no more than that a rank has come: the other side can read it when its own rank comes.
bool saysWhoCame(const ControlBody& body) {
  return std::holds_alternative<msg::Enter>(body) || std::holds_alternative<msg::Offer>(body);
}

}  // namespace

const char* name(DownCause cause) {
  switch (cause) {
    case DownCause::bye: return "said goodbye";
    case DownCause::process_exit: return "process ended";
    case DownCause::connection_closed: return "connection closed";
    case DownCause::connection_reset: return "connection reset";
    case DownCause::unreachable: return "unreachable";
    case DownCause::rejected: return "rejected";
  }
  return "unknown";
}

void EngineCore::onMessage(PeerId from, std::span<const std::byte> bytes,
                           std::span<const std::byte> payload) {
  DataHeader header;
  PeerLink& peer = peers_[from.value];
  GroupRuntime* found = addressee(peer, bytes, payload.size(), header);
  if (found != nullptr) found->receive(header, {payload});
  if (passing_) pool_.bringHome(std::move(passing_));
  pumpDirty();  // now: its sender would stand idle while the messages behind it are handled
  if (!peer.leaves.empty()) hearLeaves(peer);
}

void EngineCore::onDeviceMessage(PeerId from, std::span<const std::byte> bytes,
                                 const DevicePayload& payload) {
  DataHeader header;
  PeerLink& peer = peers_[from.value];
  GroupRuntime* found = addressee(peer, bytes, payload->size(), header);
  if (found != nullptr && found->collectives().openDevice() != nullptr) {
    const BlockRef block = pool_.adopt(payload, *found->collectives().openDevice());
    found->receive(header, {block.view(), block});
  }
  if (!peer.leaves.empty()) hearLeaves(peer);
}

DeviceArena* EngineCore::arenaFor(PeerId, std::span<const std::byte> bytes) {
  DataHeader header;
  if (parse(bytes, header) != ParseError::none) return nullptr;
  GroupRuntime* found = group(header.group);
  return found != nullptr ? found->collectives().openDevice() : nullptr;
}

// nullptr: it is for nobody, or not from whom it says.
GroupRuntime* EngineCore::addressee(PeerLink& peer, std::span<const std::byte> bytes,
                                    std::size_t payload_bytes, DataHeader& header) {
  peer.last_seen = clock_.now();
  peer.lane.onReceived();
  moved_ = clock_.now();
  count("bytes.received", static_cast<double>(payload_bytes));
  const auto reject = [this](const char* why) -> GroupRuntime* {
    count(why);
    return nullptr;
  };
  const ParseError error = parse(bytes, header);
  if (error != ParseError::none || header.payload_bytes != payload_bytes) {
    return reject("rejected.header");
  }
  peer.goodput.onReceived(clock_.now(), header.seq, payload_bytes, emptied_);
  GroupRuntime* found = group(header.group);
  if (found == nullptr) return reject("rejected.unknown_group");
  const auto& config = found->config();
  const bool genuine = header.src.value < config.size && header.src != config.rank &&
                       found->peerOf(header.src) == peer.id &&
                       header.incarnation == peer.hello.incarnation;
  return genuine ? found : reject("rejected.identity");
}

void EngineCore::onSendQueued(SendToken token) {
  moved_ = clock_.now();
  pool_.unstage(slots_[token].message.payload);
  makeRoom(slots_[token]);
}

void EngineCore::onSendDone(SendToken token, bool delivered) {
  Slot& slot = slots_[token];
  makeRoom(slot);
  if (delivered) {
    moved_ = clock_.now();
  } else {
    count("sends_failed");
    BlockPool::retire(slot.message.payload);
  }
  slot.message.payload = {};
  free_slots_.push_back(token);
}

// For the next message to that peer, and for those who lack memory.
void EngineCore::makeRoom(Slot& slot) {
  if (slot.peer != kNoPeer) {
    PeerLink& peer = peers_[slot.peer.value];
    --peer.in_flight;
    peer.in_flight_bytes -= slot.message.payload ? slot.message.payload.size() : 0;
  }
  schedule(std::exchange(slot.peer, kNoPeer));
  for (const PeerId waiting : starved_) {
    peers_[waiting.value].starved = false;
    schedule(waiting);
  }
  starved_.clear();
}

void EngineCore::onRoute(ProcessId process, const Route& route, PeerHello& own) {
  own.data_address = transport_->setRoute(process, route);
}

void EngineCore::onPeerUp(PeerId id, const PeerHello& hello) {
  PeerLink& peer = peers_[id.value];
  peer.state = PeerLink::State::up;
  peer.hello = hello;
  peer.last_seen = clock_.now();
  peer.lane_open = true;
  transport_->connect(id, hello.process, hello.data_address);
  for (const auto& [group, rank] : peer.groups) announce(*group, peer);
  onConnection(peer, true);
}

void EngineCore::onPeerDown(PeerId id, DownCause cause, const std::string& detail) {
  PeerLink& peer = peers_[id.value];
  const std::string evidence = std::string(name(cause)) + (detail.empty() ? "" : ", " + detail);
  if (cause == DownCause::bye) return onBye(peer);
  const bool unreachable = cause == DownCause::unreachable || cause == DownCause::rejected;
  transport_->disconnect(id, cause == DownCause::process_exit);
  onLost(peer, unreachable ? Reason::unreachable : Reason::dead, evidence,
         cause != DownCause::connection_reset);
}

void EngineCore::onLost(PeerLink& peer, Reason reason, const std::string& detail, bool certain) {
  if (peer.state == PeerLink::State::down) return;
  peer.state = PeerLink::State::down;
  peer.lane_open = false;
  peer.down_reason = reason;
  peer.down_detail = detail;
  peer.leaves.clear();
  for (auto& [group, joins] : pending_joins_) joins.erase(peer.id);
  std::erase_if(pending_joins_, [](const auto& entry) { return entry.second.empty(); });
  // A broken connection is no death: whoever is behind it may go on elsewhere.
  tellGroups(peer, certain ? reason : Reason::unreachable, detail);
  onConnection(peer, false);
}

// Its groups go on as if the connections had broken. But these stay, for a later view.
void EngineCore::checkWay(const PeerLink& peer) {
  const bool news = std::ranges::any_of(peer.groups, [](const auto& entry) {
    return !entry.first->machine().members().gone(entry.second);
  });
  if (!news || control_->hostSilence(peer.id) < kHostSilence) return;
  tellGroups(
      peer, Reason::unreachable,
      "its host has acknowledged nothing for " + std::to_string(kHostSilence.count()) + " s");
}

void EngineCore::tellGroups(const PeerLink& peer, Reason reason, const std::string& detail) {
  for (std::size_t i = 0; i < peer.groups.size(); ++i) {
    const auto [group, rank] = peer.groups[i];
    if (groups_.at(group->config().id).leaving) continue;  // it waits for that one no longer
    group->onGone(rank, reason, detail);
  }
}

void EngineCore::onPeerError(PeerId id, const std::string& why) {
  PeerLink& peer = peers_[id.value];
  peer.lane_open = false;
  if (peer.state != PeerLink::State::up) return;
  onLaneBroke(id, why);
}

// The control lane usually knows the reason a moment later. On a busy machine the end of the
// process may be there to be seen for longer than that before anybody looks. After a goodbye a
// lane that has ended brings nothing more.
void EngineCore::onLaneBroke(PeerId id, const std::string& why) {
  after(kLinger, [this, id, why] {
    PeerLink& peer = peers_[id.value];
    if (peer.state != PeerLink::State::up) return;
    if (peer.said_goodbye) return endInGoodOrder(id);
    if (control_->endUnheard(id)) return onLaneBroke(id, why);
    onLost(peer, Reason::unreachable, "its data lane broke: " + why);
  });
}

void EngineCore::onFrame(PeerId from, std::span<const std::byte> frame) {
  // The lane holds what those that wait already are waiting for.
  const auto& frames = peers_[from.value].frames;
  for (int i = 0; i < 8 && frames.full(Way::connection) && transport_->progress() > 0; ++i) {
  }
  takeFrame(peers_[from.value], frame, Way::connection);
}

void EngineCore::onLaneFrame(PeerId from, std::span<const std::byte> frame) {
  takeFrame(peers_[from.value], frame, Way::lane);
}

void EngineCore::takeFrame(PeerLink& peer, std::span<const std::byte> frame, Way way) {
  peer.last_seen = clock_.now();
  const auto taken = peer.frames.take(
      frame, way, [&](std::span<const std::byte> message) { controlMessage(peer, message); });
  if (taken == FrameOrder::Taken::yes) return;
  count("rejected.control");
  if (taken == FrameOrder::Taken::malformed) return;
  after(Duration::zero(), [this, id = peer.id] {
    onLost(peers_[id.value], Reason::unreachable, "control messages that it counts have not come");
  });
}

void EngineCore::controlMessage(PeerLink& peer, std::span<const std::byte> bytes) {
  const PeerId from = peer.id;
  const auto message = parseControl(bytes);
  if (!message) {
    count("rejected.control");
    return;
  }
  if (const auto* join = std::get_if<msg::Join>(&message->body)) {
    onJoin(peer, message->group, *join);
    return;
  }
  if (const auto* leave = std::get_if<msg::Leave>(&message->body)) {
    return onLeave(peer, message->group, *leave);
  }
  GroupRuntime* found = group(message->group);
  const auto rank = found != nullptr ? found->rankOf(from) : std::nullopt;
  if (!rank) return;
  if (!fitsGroup(message->body, found->config().size)) return count("rejected.control");
  // LEAVE is also said to a rank that comes when it has been given up.
  const bool asked = groups_.at(message->group).leaving || found->machine().members().gone(*rank);
  if (asked && fault::releases(message->body, found->config().rank))
    return onReleased(message->group, from);
  found->onControl(*rank, message->body);
}

// The peer may be about to call this rank late, while its data lies in a connection that stands
// still. It goes another way. Not as long as either of the two moves anything else: then its link
// is a slow one that others use as well, and repeats would only make it slower.
void EngineCore::onPing(PeerId id, const LaneNote& theirs) {
  PeerLink& peer = peers_[id.value];
  peer.last_seen = clock_.now();
  peer.got = theirs.messages;
  if (!peer.lane_open || clock_.now() - moved_ < LaneLog::kStall) return;
  const auto lacking = peer.lane.lacking(clock_.now(), theirs);
  if (lacking.empty() || !transport_->detour(id)) return;
  peer.lane.onDetoured(theirs);
  count("lane_detours");
  const std::string who =
      peer.groups.empty() ? "" : "rank " + std::to_string(peer.groups.front().second.value) + ", ";
  log(LogLevel::info, "papilio: the data connection to " + who + peer.hello.host + " at " +
                          peer.hello.address + " stands still though it answers; " +
                          std::to_string(lacking.size()) +
                          " messages go over another one: look for lost packets on the way");
  for (Slot& slot : slots_) {  // they take no room on the new way
    if (slot.peer == id) slot.peer = kNoPeer;
  }
  peer.in_flight = 0;
  peer.in_flight_bytes = 0;
  for (const EncodedHeader& bytes : lacking) {
    DataHeader header;
    if (parse(bytes.view(), header) != ParseError::none) continue;
    GroupRuntime* found = group(header.group);
    const auto rank = found != nullptr ? found->rankOf(id) : std::nullopt;
    if (rank) found->collectives().sender().queueAgain(*rank, header);
  }
}

void EngineCore::onPong(PeerId id, Duration rtt) {
  PeerLink& peer = peers_[id.value];
  peer.last_seen = clock_.now();
  peer.rtt.add(rtt);
  for (const auto& [group, rank] : peer.groups)
    group->collectives().tell<&fault::Machine::onHeard>(rank);
}

void EngineCore::ping(PeerId to) {
  if (to == kNoPeer) return;
  control_->ping(to, {peers_[to.value].lane.messages(), clock_.now() - moved_});
}

void EngineCore::sendControl(PeerId to, const ControlMessage& message) {
  if (to == kNoPeer) return;
  PeerLink& peer = peers_[to.value];
  const auto bytes = encode(message);
  const bool urgent = !saysWhoCame(message.body);
  if (peer.lane_open && transport_->sendFrame(to, peer.frames.frame(bytes, Way::lane), urgent)) {
    count("control.frames_by_lane");
    peer.frames.onSent(Way::lane);
  } else if (control_->send(to, peer.frames.frame(bytes, Way::connection))) {
    count("control.frames_by_connection");
    peer.frames.onSent(Way::connection);
  }
}

// What a lane can not hold is there until onMessage() returns: enough for the last contribution to
// a chunk, which is summed at once.
BlockRef EngineCore::borrow(std::span<const std::byte> payload) {
  auto hold = transport_->hold(payload);
  if (!hold) return passing_ = pool_.refer(payload, nullptr);
  count("payloads_held");
  return pool_.borrow(payload, std::move(hold), clock_.now());
}

BlockRef EngineCore::refer(std::span<const std::byte> payload) {
  auto memory = transport_->refer(payload);
  return memory ? pool_.refer(payload, std::move(memory)) : BlockRef();
}

void EngineCore::schedule(PeerId to) {
  if (to == kNoPeer) return;
  PeerLink& peer = peers_[to.value];
  if (peer.dirty || peer.starved || !peer.lane_open) return;
  peer.dirty = true;
  dirty_.push_back(to);
}

void EngineCore::pumpDirty() { pumpAll(dirty_, &PeerLink::dirty, false); }

// One more message to each peer for which one is ready ahead of its time. False: there is none.
bool EngineCore::sendAhead() { return pumpAll(ahead_, &PeerLink::ahead, true); }

// pump() may list peers again; those wait for the next step, after progress.
bool EngineCore::pumpAll(std::vector<PeerId>& list, bool PeerLink::* listed, bool idle) {
  if (list.empty() || std::exchange(pumping_, true)) return false;
  pumped_.swap(list);
  for (const PeerId id : pumped_) {
    peers_[id.value].*listed = false;
    pump(peers_[id.value], idle);
  }
  pumped_.clear();
  pumping_ = false;
  return true;
}

// Peers that take nothing (frozen ones) must not hold all the staging memory.
std::uint64_t EngineCore::windowOf(const PeerLink& peer) const {
  return std::min<std::uint64_t>(transport_->window(peer.id),
                                 kStagingBudget / std::max<std::size_t>(peers_.size(), 1));
}

void EngineCore::pump(PeerLink& peer, bool idle) {
  const std::uint64_t window = peer.lane_open ? windowOf(peer) : 0;
  while (peer.lane_open && peer.in_flight < kWindowMessages && peer.in_flight_bytes < window) {
    if (!sendOne(peer, std::exchange(idle, false))) return;
  }
}

bool EngineCore::sendOne(PeerLink& peer, bool idle) {
  bool starved = false;
  for (std::size_t tried = 0; tried < peer.groups.size(); ++tried) {
    const auto [group, rank] = peer.groups[peer.next_group % peer.groups.size()];
    ++peer.next_group;
    Outgoing message;
    const Produced what = group->produce(rank, message, idle);
    if (what == Produced::when_idle && !std::exchange(peer.ahead, true)) ahead_.push_back(peer.id);
    starved = starved || what == Produced::no_memory;
    if (what == Produced::message) {
      dispatch(peer, std::move(message));
      group->onPosted();
      return true;
    }
  }
  if (starved) {
    peer.starved = true;
    starved_.push_back(peer.id);
  }
  return false;
}

void EngineCore::dispatch(PeerLink& peer, Outgoing message) {
  if (free_slots_.empty()) {
    free_slots_.push_back(slots_.size());
    slots_.emplace_back();
  }
  const SendToken token = free_slots_.back();
  free_slots_.pop_back();
  Slot& slot = slots_[token];
  slot.message = std::move(message);
  slot.peer = peer.id;
  const std::size_t bytes = slot.message.payload ? slot.message.payload.size() : 0;
  ++peer.in_flight;
  peer.in_flight_bytes += bytes;
  count("bytes.sent", static_cast<double>(bytes));
  peer.lane.onSent(clock_.now(), slot.message.header);
  DeviceWork* device = bytes != 0 ? slot.message.payload.device() : nullptr;
  if (device == nullptr) return give(token);
  count("payloads_from_device");
  device->then([this, token] { give(token); });  // it may not have been written yet
}

void EngineCore::give(SendToken token) {
  Slot& slot = slots_[token];
  const auto header = slot.message.header.view();
  const auto payload =
      slot.message.payload ? slot.message.payload.view() : std::span<const std::byte>{};
  DeviceWork* device = payload.empty() ? nullptr : slot.message.payload.device();
  if (slot.peer != kNoPeer) {
    const bool given = device == nullptr
                           ? transport_->send(slot.peer, header, payload, token)
                           : transport_->sendFromDevice(slot.peer, header, payload, *device, token);
    if (given) return;
    // Refused: the lane is broken and says so by onPeerError.
    PeerLink& peer = peers_[slot.peer.value];
    --peer.in_flight;
    peer.in_flight_bytes -= payload.size();
    peer.lane_open = false;
  }
  slot.message.payload = {};
  free_slots_.push_back(token);
}

}  // namespace papilio::engine
