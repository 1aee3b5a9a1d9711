#include "shm_transport/link.hpp"

#include <algorithm>
#include <cerrno>
#include <csignal>
#include <cstring>
#include <utility>

#include "core/ask_ahead.hpp"

namespace papilio::shm {

namespace {

// Lines of the two segments go back and forth between processors, which takes longer than all else
// in a small message. So those that will be needed are asked for together, not one after the other.
constexpr std::size_t kCacheLine = 64;
constexpr std::size_t kPayloadAhead = 1024;

}  // namespace

Link::Link(PeerId peer, ProcessId self, const Address& address, OwnSegment& own, std::uint32_t slot)
    : peer_(peer),
      pid_(address.pid),
      self_(self),
      own_(own),
      slot_(slot),
      segment_(std::make_shared<PeerSegment>(address.pid, address.segment_fd, address.nonce)),
      bell_(address.pid, address.bell_fd),
      waiter_bell_(address.pid, address.waiter_bell_fd),
      ours_(&own.control().slots[slot]) {
  ours_->published.store(0, std::memory_order_relaxed);
  ours_->taken.store(0, std::memory_order_relaxed);
  ours_->read_when_idle.store(0, std::memory_order_relaxed);
}

bool Link::open() {
  if (theirs_ != nullptr) return true;
  if (!segment_ || !broken_.empty()) return false;
  const auto& control = segment_->control();
  for (std::uint32_t i = 0; i < kSlots; ++i) {
    if (control.directory[i].load() != self_.value) continue;
    theirs_ = &control.slots[i];
    return true;
  }
  return false;
}

void Link::stopReading() {
  theirs_ = nullptr;
  segment_.reset();
}

bool Link::takeEnd() {
  if (ended_ || !segment_ || !endedWith(segment_->control().life)) return false;
  return ended_ = true;
}

bool Link::hasLeftAndEnded() const {
  return !segment_ && kill(static_cast<pid_t>(pid_), 0) != 0 && errno == ESRCH;
}

bool Link::publish(std::span<const std::byte> header, std::span<const std::byte> payload,
                   SendToken token) {
  if (published_ - released_ == kRingEntries || header.size() > kMaxEncodedHeader) return false;
  const std::uint64_t offset = payload.empty() ? 0 : own_.offsetOf(payload);
  if (offset == 0 && !payload.empty()) return false;
  Entry& entry = put(header, {token, static_cast<std::uint32_t>(payload.size())});
  entry.payload_bytes = static_cast<std::uint32_t>(payload.size());
  entry.payload_offset = offset;
  show(false);
  return true;
}

bool Link::publishFrame(std::span<const std::byte> frame, bool urgent) {
  if (pending_frames_ == kMostFrames || frame.size() > kMaxEncodedHeader) return false;
  if (published_ - released_ == kRingEntries) return false;
  put(frame, {.is_frame = true});
  ++pending_frames_;
  show(urgent);
  return true;
}

Entry& Link::put(std::span<const std::byte> header, Pending pending) {
  Entry& entry = ours_->ring[published_ % kRingEntries];
  askToWrite(reinterpret_cast<std::byte*>(&ours_->published));
  if (segment_) askToRead(reinterpret_cast<const std::byte*>(&segment_->control().sleep));
  entry.is_frame = pending.is_frame ? 1 : 0;
  entry.header_bytes = static_cast<std::uint16_t>(header.size());
  entry.payload_bytes = 0;
  entry.payload_offset = 0;
  std::memcpy(entry.header.data(), header.data(), header.size());
  pending_[published_ % kRingEntries] = pending;
  pending_bytes_ += pending.bytes;
  return entry;
}

void Link::show(bool urgent) {
  ours_->published.store(++published_);
  wake(urgent);
}

// What a sleeper waits for, its `sleep` and its `wants_room` are stored and loaded sequentially
// consistent: either the peer sees what was just stored, or this sees that it sleeps.
void Link::wake(bool urgent) {
  if (!segment_) return;
  const auto sleep = segment_->control().sleep.load();
  const Sleeper who = sleeperOf(sleep);
  if (who == Sleeper::nobody || sleep == woken_at_) return;
  if (who == Sleeper::idle && !urgent) return;
  woken_at_ = sleep;
  (who == Sleeper::waiter ? waiter_bell_ : bell_).ring();
}

bool Link::takeDone(SendToken& token) {
  if (theirs_ == nullptr || released_ == published_) return false;
  const auto taken = theirs_->taken.load(std::memory_order_acquire);
  if (taken < released_ || taken > published_) {
    broken_ = "it claims to have taken messages that were not sent";
    return false;
  }
  while (released_ != taken) {
    if (pop(token)) return true;
  }
  return false;
}

bool Link::takePending(SendToken& token) {
  while (released_ != published_) {
    if (pop(token)) return true;
  }
  return false;
}

// False: it was a control message, which nobody waits for.
bool Link::pop(SendToken& token) {
  const Pending& pending = pending_[released_ % kRingEntries];
  pending_bytes_ -= pending.bytes;
  ++released_;
  if (pending.is_frame) --pending_frames_;
  token = pending.token;
  return !pending.is_frame;
}

bool Link::next(Entry& entry, std::span<const std::byte>& payload) {
  if (theirs_ == nullptr || !broken_.empty()) return false;
  const auto published = theirs_->published.load(std::memory_order_acquire);
  if (published == read_) return false;
  if (published < read_ || published - taken_ > kRingEntries) {
    broken_ = "its ring jumped";
    return false;
  }
  askToWrite(reinterpret_cast<std::byte*>(&ours_->taken));
  std::memcpy(&entry, &theirs_->ring[read_ % kRingEntries], sizeof(entry));
  if (entry.header_bytes > entry.header.size() ||
      !segment_->payload(entry.payload_offset, entry.payload_bytes, payload)) {
    broken_ = "a message points outside its segment";
    return false;
  }
  for (std::size_t at = 0; at < std::min(payload.size(), kPayloadAhead); at += kCacheLine) {
    askToRead(&payload[at]);
  }
  return true;
}

// Keeps the memory mapped too, should the link go first.
class Link::Hold {
 public:
  Hold(std::weak_ptr<Link> link, std::shared_ptr<PeerSegment> memory, std::uint64_t index)
      : link_(std::move(link)), memory_(std::move(memory)), index_(index) {}
  ~Hold() {
    if (const auto link = link_.lock()) link->letGo(index_);
  }
  Hold(const Hold&) = delete;
  Hold& operator=(const Hold&) = delete;

 private:
  std::weak_ptr<Link> link_;
  std::shared_ptr<PeerSegment> memory_;
  std::uint64_t index_;
};

std::shared_ptr<const void> Link::hold() {
  auto out =
      std::allocate_shared<Hold>(KeptAlive<Hold>(hold_memory_), weak_from_this(), segment_, read_);
  held_.set(read_ % kRingEntries);
  return out;
}

void Link::onHandled() {
  ++read_;
  sayTaken();
}

void Link::letGo(std::uint64_t index) {
  held_.reset(index % kRingEntries);
  sayTaken();
  settle();
}

void Link::sayTaken() {
  while (taken_ != read_ && !held_[taken_ % kRingEntries]) ++taken_;
  ours_->taken.store(taken_);
}

void Link::settle() {
  if (theirs_ != nullptr && theirs_->wants_room.load() != 0) wake();
}

void Link::sayWantsRoom(bool wants) {
  if ((ours_->wants_room.load() != 0) != wants) ours_->wants_room.store(wants ? 1 : 0);
}

bool Link::pollBeforeSleep() {
  const bool wants = pending_bytes_ >= kRoomBytes || published_ - released_ >= kRoomMessages;
  sayWantsRoom(wants);
  if (!broken_.empty()) return false;
  if (theirs_ == nullptr) return segment_ && open();
  return theirs_->published.load() != read_ ||
         (released_ != published_ && theirs_->taken.load() != released_);
}

// Both sides first say that they sleep and then look at the other: one of them sees it.
void Link::urge() {
  if (theirs_ == nullptr || sleeperOf(segment_->control().sleep.load()) != Sleeper::idle) return;
  if (theirs_->read_when_idle.load() != published_) wake();
}

void Link::beginIdling() {
  sayWantsRoom(false);
  ours_->read_when_idle.store(read_, std::memory_order_release);  // `sleep` is stored after it
}

bool Link::pollBeforeIdling() {
  if (!broken_.empty()) return false;
  if (theirs_ == nullptr) return segment_ && open();
  return theirs_->published.load() != read_ &&
         sleeperOf(segment_->control().sleep.load()) != Sleeper::nobody;
}

void Link::forgetPages() {
  if (segment_) segment_->forgetPages();
}

}  // namespace papilio::shm
