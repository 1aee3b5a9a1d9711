// Life of a simulated process: its clock, its training loop, what arrives.
#include "sim/node.hpp"

#include <algorithm>

#include "core/checksum.hpp"
#include "core/control_message.hpp"
#include "fault/machine.hpp"
#include "sim/words.hpp"

namespace papilio::sim {

namespace {

const Bytes kPing{std::byte{1}};
const Bytes kPong{std::byte{2}};

fault::MachineConfig configFor(const Workload& work, Rank me) {
  fault::MachineConfig config;
  config.group = kGroup;
  config.me = me;
  config.size = work.size();
  config.options = work.ranks[me.value].options;
  config.options.hierarchical = !work.hosts.empty();
  config.options.internet = !work.plans.empty();
  config.first_rounds = work.first_rounds;
  return config;
}

}  // namespace

Node::Node(Surroundings world, Rank me)
    : queue_(world.queue),
      network_(world.network),
      random_(world.random),
      work_(world.work),
      observer_(world.observer),
      hosts_(world.hosts),
      me_(me),
      plan_(world.work.ranks[me.value]),
      machine_(std::make_unique<fault::Machine>(configFor(world.work, me))),
      outboxes_(world.work.size()),
      others_(world.work.size()),
      active_(plan_.clock_start) {
  machine_->begin(Time{plan_.clock_start}, work_.hosts);
  for (const auto& [from, plan] : work_.plans)
    machine_->onPlan(Time{plan_.clock_start}, from, plan);
  for (Outbox& outbox : outboxes_) {
    outbox.contributions =
        CreditQueue(std::pmr::get_default_resource(), creditsFor(!work_.plans.empty()));
  }
  network_.attach(me, this);
}

void Node::say(const std::string& line) {
  if (observer_.tracing()) observer_.trace(me_, line);
}

Time Node::now() const {
  if (state_ == State::paused) return active_;
  const Duration passed = queue_.now() - since_;
  return active_ +
         (plan_.clock_rate == 1 ? passed : fromSeconds(toSeconds(passed) * plan_.clock_rate));
}

void Node::run(const std::function<void()>& action) {
  if (state_ == State::paused) {
    inbox_.push_back(action);
    return;
  }
  if (state_ != State::running) return;
  action();
  drain();
  // A message to one rank can uncover the next one, for another rank.
  for (std::size_t before = 0; before != queuedMessages();) {
    before = queuedMessages();
    for (std::uint32_t r = 0; r < work_.size(); ++r) pump(Rank{r});
  }
  plan();
  arm();
}

void Node::arm() {
  const Time deadline = machine_->nextDeadline();
  if (deadline == kNever || state_ != State::running) return;
  Duration left = deadline - now();
  // A nanosecond more, or rounding would ring it a little early for ever.
  if (plan_.clock_rate != 1) left = fromSeconds(toSeconds(left) / plan_.clock_rate) + 1ns;
  const Instant due = queue_.now() + std::max(left, Duration::zero());
  if (armed_ && *armed_ <= due) return;
  const Instant when =
      work_.timer_slack > Duration::zero() ? due + random_.upTo(work_.timer_slack) : due;
  armed_ = when;
  queue_.at(when, [this, when] { fire(when); });
}

void Node::fire(Instant when) {
  if (armed_ != when) return;  // an earlier timer took over
  armed_.reset();
  if (state_ != State::running) return;
  if (machine_->nextDeadline() > now()) return arm();
  run([this] { machine_->tick(now()); });
}

void Node::start() {
  since_ = queue_.now();
  run([this] {
    for (std::uint32_t r = 0; r < work_.size(); ++r) {
      if (Rank{r} != me_) machine_->onPeerUp(now(), Rank{r}, Incarnation{r + 1});
    }
  });
}

// The training loop: the next collective starts after the computation, once a slot is free.
void Node::plan() {
  if (planned_ || stopped_ || next_ > work_.ops.size() || next_ > finished_ + work_.depth) return;
  planned_ = true;
  const auto lag = plan_.lag.find(Seq{next_});
  Duration wait = plan_.compute + (lag == plan_.lag.end() ? Duration{} : lag->second);
  const auto earliest = work_.not_before.find(Seq{next_});
  if (earliest != work_.not_before.end()) wait = std::max(wait, earliest->second - queue_.now());
  queue_.after(wait, [this] {
    run([this] {
      planned_ = false;
      if (!stopped_) enter();
    });
  });
}

void Node::enter() {
  const Seq seq{next_++};
  const RoundShape shape = work_.shapeFor(me_, seq);
  Local& local = locals_[seq];
  local.shape = shape;
  local.schema = schemaOf(shape, kGroup, machine_->view());
  if (!shape.strict) local.layout = machine_->members().layoutOf(shape, seq);
  local.tensor = inputBytes(work_, me_, seq, shape);
  local.entered = now();
  local.entered_at = queue_.now();
  say("enters seq " + std::to_string(seq.value) + " " + describe(shape));
  observer_.entered(me_, seq, shape);
  // Slices follow a vote of the group, in which an evicted rank has no part.
  const bool votes = !work_.slices || !out();
  if (!votes) hosts_.onGone(me_);
  local.waits = votes && hosts_.combines(me_, shape);
  if (!local.waits) return begin();
  hosts_.join(me_, seq, shape, local.layout, [this, seq](fault::HostShare share, Bytes data) {
    run([this, seq, share = std::move(share), data = std::move(data)] {
      const auto it = locals_.find(seq);
      if (it == locals_.end()) return;
      it->second.waits = false;
      it->second.host = share;
      if (share.combined()) it->second.tensor = data;
      begin();
    });
  });
}

// In the order of the calls, whatever the host's part took.
void Node::begin() {
  for (auto it = locals_.find(Seq{begun_ + 1}); it != locals_.end() && !it->second.waits;
       it = locals_.find(Seq{begun_ + 1})) {
    ++begun_;
    begin(it->first, it->second);
    drain();  // it may be over already
  }
}

void Node::begin(Seq seq, Local& local) {
  const RoundShape shape = local.shape;
  if (!shape.strict) {
    return machine_->enterAllreduce(now(), seq, shape, work_.timeout, local.host);
  }
  local.strict.emplace();
  const ContributorSet members = machine_->members().present();
  prepare(*local.strict, work_.size(), members, me_, shape, local.tensor);
  machine_->enterStrict(now(), seq, specOf(*local.strict, shape, work_.size()), work_.timeout);
  pingDuring(seq);
}

// Each second, as the engine does: a strict collective that times out blames who does not answer.
void Node::pingDuring(Seq seq) {
  queue_.after(1s, [this, seq] {
    if (!locals_.contains(seq)) return;
    run([this, seq] {
      (machine_->members().present() - only(me_)).forEach([&](Rank to) {
        network_.sendControl(me_, to, kPing);
      });
      pingDuring(seq);
    });
  });
}

void Node::crash() {
  say("is killed");
  state_ = State::crashed;
  inbox_.clear();
}

void Node::pause() {
  if (state_ != State::running) return;
  say("is stopped");
  active_ = now();
  since_ = queue_.now();
  state_ = State::paused;
}

void Node::resume() {
  if (state_ != State::paused) return;
  const Duration gap = queue_.now() - since_;
  say("goes on");
  since_ = queue_.now();
  state_ = State::running;
  auto waiting = std::move(inbox_);
  inbox_.clear();
  const bool knows_first = random_.chance(0.5);
  if (knows_first) run([&] { machine_->onPaused(now(), gap); });
  for (const auto& action : waiting) run(action);
  if (!knows_first) run([&] { machine_->onPaused(now(), gap); });
}

// Others may still wait for results that this rank reduced, so these are sent first.
void Node::leave() {
  if (!alive() || leaving_) return;
  stopped_ = true;
  run([this] {
    machine_->cancelAll(now(), fault::ErrorKind::aborted, "the group was destroyed");
    drain();
    locals_.clear();  // of rounds that have not begun
    ContributorSet others;
    for (std::uint32_t r = 0; r < work_.size(); ++r) {
      const bool gone = lost_.count(Rank{r}) != 0 || machine_->members().gone(Rank{r});
      if (Rank{r} != me_ && !gone) others.insert(Rank{r});
    }
    leaving_.emplace(now(), work_.size(), others);
    finishLeave();
  });
}

void Node::finishLeave() {
  const bool asks = now() - asked_left_ >= kAskLeft;
  if (asks) asked_left_ = now();
  for (std::uint32_t r = 0; r < work_.size(); ++r) {
    const Rank rank{r};
    if (rank == me_ || lost_.count(rank) != 0) continue;
    const Outbox& box = outboxes_[r];
    const auto step =
        leaving_->look(now(), rank, {box.flushed(), others_[r].heard, box.sent - box.on_wire});
    if (step == fault::Departure::Step::say_leave) sayLeave(rank);
    if (asks) network_.sendControl(me_, rank, kPing);
  }
  if (!leaving_->over()) {
    queue_.after(1ms, [this] { run([this] { finishLeave(); }); });
    return;
  }
  for (std::uint32_t r = 0; r < work_.size(); ++r) {
    if (Rank{r} != me_ && !leaving_->told(Rank{r})) sayLeave(Rank{r});
  }
  say("leaves");
  network_.drop(me_);
  state_ = State::left;
}

void Node::sayLeave(Rank to) {
  perform(fault::effect::SendControl{to, msg::Leave{me_, false, outboxes_[to.value].sent}});
}

// Those of the rank whose data is here by now.
void Node::hearLeaves(Rank from) {
  Other& other = others_[from.value];
  while (const auto heard = other.leaves.takeDue(other.came)) {
    perform(fault::effect::SendControl{from, fault::answerTo(heard->second)});
    if (!leaving_) machine_->control(now(), from, heard->second);
  }
}

void Node::ban(Rank rank, std::optional<Duration> term) {
  run([=, this] { machine_->ban(now(), rank, term, "asked for"); });
}
void Node::unban(Rank rank) {
  run([=, this] { machine_->unban(now(), rank); });
}
void Node::abort(const std::string& why) {
  run([=, this] { machine_->cancelAll(now(), fault::ErrorKind::aborted, why); });
}

void Node::onGone(Rank rank, Reason reason, const std::string& evidence) {
  run([=, this] {
    lost_.insert(rank);
    outboxes_[rank.value].clear();
    if (leaving_) return leaving_->onReleased(rank);
    machine_->onPeerGone(now(), rank, reason, evidence);
  });
}

void Node::connectionLost(Rank peer) {
  onGone(peer, Reason::unreachable, "nothing was acknowledged for 15 s");
}

void Node::arrives(DataMessage message) {
  // Its process reads on, and knows the group no more.
  if (state_ == State::left && message.taken) return message.taken();
  run([this, message = std::move(message)] {
    const bool first = message.taken != nullptr;  // not a repeat by the network
    take(message);
    others_[message.from.value].came += first ? 1 : 0;
    hearLeaves(message.from);
  });
}

void Node::arrivesControl(Rank from, SharedBytes frame) {
  run([this, from, frame = std::move(frame)] { takeControl(from, *frame); });
}

void Node::takeControl(Rank from, const Bytes& frame) {
  if (lost_.count(from) != 0) return;
  others_[from.value].heard = now();
  if (takePing(from, frame)) return;
  const auto message = parseControl(frame);
  if (!message || message->group != kGroup || !fitsGroup(message->body, work_.size())) return;
  say("<- " + std::to_string(from.value) + " " + describe(message->body));
  if (const auto* leave = std::get_if<msg::Leave>(&message->body)) {
    others_[from.value].leaves.add(kGroup, *leave);
    return hearLeaves(from);
  }
  if (fault::releases(message->body, me_)) {
    if (leaving_) leaving_->onReleased(from);
    return;
  }
  const auto* out = std::get_if<msg::Out>(&message->body);
  out_ = out_ || (out != nullptr && out->ranks.contains(me_));
  machine_->control(now(), from, message->body);
}

// What the engine's control plane does below the protocol.
bool Node::takePing(Rank from, const Bytes& frame) {
  if (frame == kPing) {
    network_.sendControl(me_, from, kPong);
  } else if (frame == kPong) {
    machine_->onHeard(now(), from);
  }
  return frame == kPing || frame == kPong;
}

void Node::take(const DataMessage& message) {
  if (message.taken) message.taken();
  DataHeader header;
  const bool good = parse(*message.header, header) == ParseError::none &&
                    header.src == message.from && header.group == kGroup &&
                    header.incarnation == Incarnation{header.src.value + 1} &&
                    header.payload_bytes == message.payload->size();
  if (!good) return;
  bool intact = false;
  const fault::Admission admission = machine_->judge(now(), header.src, header);
  if (observer_.tracing())
    say("<= " + std::to_string(header.src.value) + " " + words(header) +
        (admission == fault::Admission::drop ? " (dropped)" : ""));
  switch (admission) {
    case fault::Admission::drop: return;
    case fault::Admission::take: intact = keepResult(header, message.payload); break;
    case fault::Admission::keep: intact = keep(header.src, header, message.payload); break;
    case fault::Admission::apply:
      intact = apply(header, *message.payload);
      if (intact) keepResult(header, message.payload);
      break;
    case fault::Admission::place: intact = place(header.src, header, *message.payload); break;
  }
  if (!intact) say("sees damage in a message of " + std::to_string(header.src.value));
  machine_->onAccepted(now(), header.src, header, intact);
}

bool Node::keep(Rank from, const DataHeader& header, const SharedBytes& payload) {
  // The engine does both: later for what it reads in the memory of a neighbour.
  const bool later = header.chunk.value % 2 != 0;
  if (!later && checksum(*payload) != header.payload_checksum) return false;
  Kept kept{from, fault::termOf(header), whoseData(from, header), payload};
  if (later) kept.checksum = header.payload_checksum;
  auto& list = contributions_[{header.seq, header.schema, fault::slotOf(header)}];
  if (!work_.hosts.empty()) std::erase_if(list, [&](const Kept& old) { return old.rank == from; });
  list.push_back(std::move(kept));
  return true;
}

bool Node::keepResult(const DataHeader& header, const SharedBytes& payload) {
  if (checksum(*payload) != header.payload_checksum) return false;
  results_[{header.seq, header.schema, header.chunk}] = {payload, header.payload_checksum};
  return true;
}

bool Node::apply(const DataHeader& header, const Bytes& payload) {
  const auto it = locals_.find(header.seq);
  if (checksum(payload) != header.payload_checksum || it == locals_.end()) return false;
  std::copy(payload.begin(), payload.end(), resultAt(it->second, header.chunk));
  settled(header.seq, header.chunk);
  return true;
}

bool Node::place(Rank from, const DataHeader& header, const Bytes& payload) {
  const auto it = locals_.find(header.seq);
  if (checksum(payload) != header.payload_checksum || it == locals_.end()) return false;
  Bytes& to = it->second.strict->receivedOf(header.attempt, from);
  const std::uint64_t start =
      std::uint64_t{header.chunk.value} * maxChunkBytes(work_.size(), false);
  if (start + payload.size() > to.size()) return false;
  std::copy(payload.begin(), payload.end(), to.begin() + static_cast<std::ptrdiff_t>(start));
  return true;
}

std::byte* Node::chunkAt(Local& local, ChunkIndex chunk) {
  return local.tensor.data() + local.layout.range(chunk).start * local.layout.elementSize();
}

std::uint64_t Node::resultBytes() const {
  std::uint64_t total = 0;
  for (const auto& [key, kept] : results_) total += kept.bytes->size();
  return total;
}

std::size_t Node::queuedMessages() const {
  std::size_t total = 0;
  for (const auto& outbox : outboxes_) total += outbox.queued();
  return total;
}

std::size_t Node::unanswered() const {
  std::size_t total = 0;
  for (const auto& outbox : outboxes_) total += outbox.contributions.unanswered();
  return total;
}

}  // namespace papilio::sim
