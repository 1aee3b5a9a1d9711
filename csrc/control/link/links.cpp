#include "control/link/links.hpp"

#include <algorithm>
#include <iterator>
#include <stdexcept>

#include "core/release.hpp"

namespace papilio::control {

namespace {

constexpr Duration kTick = 100ms;
constexpr std::size_t kMostOpenLinks = 2048;
constexpr std::size_t kMostCalls = 256;
constexpr int kMostForwardedCalls = 4;
constexpr std::uint64_t kMostUnsentMail = 8 << 20;

}  // namespace

Links::Links(Site& site, engine::ControlObserver& observer,
             std::function<void(ConnectionPtr)> accept)
    : site_(site), observer_(observer), accept_(std::move(accept)) {
  site_.config.access->service = this;
}

Links::~Links() {
  site_.config.access->service = nullptr;
  site_.config.access->mailbox.close();
}

Link& Links::create(const std::string& record) {
  Link::Observer& observer = *this;
  const auto [entry, fresh] = links_.try_emplace(record, site_, observer, record);
  if (fresh) {
    open_.push_back(&entry->second);
    tickIn({});
  }
  return entry->second;
}

void Links::connect(engine::PeerId peer, const std::string& record) {
  if (tombstones_.contains(record)) throw std::runtime_error("its link has ended; restart it");
  peers_.bind(peer, create(record));
}

Link* Links::linkTo(const std::string& record) {
  if (const auto known = links_.find(record); known != links_.end()) return &known->second;
  const Record parsed = parseRecord(record);
  if (parsed.process == site_.own.process || open_.size() >= kMostOpenLinks) return nullptr;
  if (tombstones_.contains(record)) return nullptr;
  // Other pairs have their own control connection and transport, and use the link only for mail.
  if (usesLink(site_.own, parsed)) observer_.onNewPeer(record);
  return &create(record);
}

bool Links::hasEnded(const std::string& record) const {
  const auto known = links_.find(record);
  return known != links_.end() ? known->second.ended() : tombstones_.contains(record);
}

bool Links::meet(const std::string& record) {
  linkTo(record);
  return !hasEnded(record);
}

// The links that have ended last stay whole, because callers still ask whose they were and why.
void Links::sweepEnded() {
  std::ranges::copy_if(open_, std::back_inserter(ended_), &Link::ended);
  std::erase_if(open_, [](const Link* link) { return link->ended(); });
  for (; ended_.size() > kEndedLinksKept; ended_.pop_front()) {
    const Link& link = *ended_.front();
    tombstones_.add(link.text());
    peers_.forget(link);
    links_.erase(links_.find(link.text()));
  }
}

void Links::tickIn(Duration delay) {
  if (closing_) return;
  timer_.expires_after(delay);
  timer_.async_wait(site_.drive_lock.guarding([this](std::error_code error) {
    if (!error && !closing_) tick();
  }));
}

void Links::tick() {
  tickIn(kTick);
  const Time now = realTime();
  sweepEnded();
  std::erase_if(calls_, [](const auto& call) { return call->over(); });
  const bool was_isolated = std::exchange(isolated_, true);
  std::vector<Endpoint> forwarders;
  std::vector<Endpoint> validators;
  for (const Link* link : open_) {
    if (!link->direct(now) || link->record().network == site_.own.network) continue;
    isolated_ = false;
    if (!link->reached()) continue;
    forwarders.push_back(link->ways().front());
    if (!link->record().miner) validators.push_back(forwarders.back());
  }
  for (Link* link : std::vector(open_)) {
    if (was_isolated && !isolated_) link->hurry();
    if (!link->ended()) link->tick(now, isolated_);
  }
  // Only validators are sure to have a link to the miner that another miner calls.
  if (site_.own.miner && !validators.empty()) forwarders = std::move(validators);
  if (!forwarders.empty()) dialThrough(forwarders);
  forwarder_.tick(now);
}

// A forwarded call costs three handshakes. Without a limit, members that start together would
// overload their forwarders, time out and call again.
void Links::dialThrough(const std::vector<Endpoint>& forwarders) {
  int room = kMostForwardedCalls;
  for (const Link* link : open_) room -= link->callsThrough(forwarders);
  for (const bool leading : {true, false}) {
    for (Link* link : open_) {
      if (room > 0 && link->leads() == leading) room -= link->dialThrough(forwarders);
    }
  }
}

void Links::refuse(Connection& connection, const std::string& why) {
  ++site_.counters.rejected_secret;
  if (site_.config.log) site_.config.log("refused a connection and told the caller: " + why);
  connection.send(Kind::refusal, std::as_bytes(std::span(why)));
  connection.close();
}

void Links::answer(const ConnectionPtr& connection, Kind kind, ByteView body) {
  if (site_.isRevoked(connection->session().peer())) {
    return refuse(*connection, "the job's owner has revoked this invitation; ask for a new one");
  }
  if (site_.hasWrongKey(connection->session().peer())) {
    return refuse(*connection, std::string(kBoundElsewhere));
  }
  // An open job gives such tickets to anybody, who could otherwise use up links and forwarding.
  if (const auto& ticket = connection->session().peer().ticket; ticket.miner && ticket.slots == 0) {
    return refuse(*connection, "a miner without a slot can only be the client of a validator");
  }
  if (kind == Kind::link_hello) return onHello(connection, body);
  const auto number = takeValue<std::uint64_t>(body);
  if (!number || connection->nested()) return connection->close();
  if (kind == Kind::forward) return onForward(connection, ProcessId{*number});
  forwarder_.pickUp(connection, *number);
}

void Links::onHello(const ConnectionPtr& connection, ByteView body) {
  if (const std::string theirs = versionIn(body); theirs != site_.config.version) {
    return refuse(*connection, "the job runs " + site_.config.version + ", but this host has " +
                                   theirs + "; " + adviseJobVersion(site_.config.version, theirs));
  }
  const auto hello = site_.readHello(*connection, body);
  if (!hello) {
    ++site_.counters.rejected_garbage;
    return connection->close();
  }
  if (hello->purpose == Purpose::introduction || hello->addressee != site_.own.process) {
    connection->send(Kind::link_hello, encodeLinkHello(site_.helloOver(*connection)));
    return connection->close();
  }
  if (hasEnded(hello->record)) {
    return refuse(*connection, "the peer has given this process up; restart it");
  }
  Link* link = linkTo(hello->record);
  if (link == nullptr) return connection->close();
  link->answer(connection, *hello);
}

void Links::onForward(const ConnectionPtr& connection, ProcessId callee) {
  for (Link* link : open_) {
    const auto& member = link->member();
    if (link->record().process != callee || !member || !link->direct(realTime())) continue;
    if (const auto token = forwarder_.hold(connection, member->key)) {
      return link->control().send(Kind::ring, {bytesOfValue(*token)});
    }
  }
  connection->close();
}

void Links::onRing(const Link& forwarder, std::uint64_t token) {
  const auto ways = forwarder.ways();
  if (ways.empty() || closing_ || calls_.size() >= kMostCalls) return;
  const auto on_frame = [this, token](Call& call, Kind kind, ByteView) {
    if (kind == Kind::secured) {
      call.connection().send(Kind::pick_up, bytesOfValue(token));
    } else if (kind == Kind::forwarding) {
      accept_(call.release());
    } else {
      call.cancel();
    }
  };
  const Endpoint& way = ways[forwarder.reached() ? 0 : token % ways.size()];
  calls_.push_back(Call::start(site_, {way}, on_frame, [](auto&&...) {}));  // the caller retries
}

// A goodbye travels on the data channel, so that it does not overtake the last mail or tensor.
void Links::onMessage(Link& link, Kind kind, ByteView body) {
  if (kind == Kind::bye) {
    link.end(engine::DownCause::bye, "it shut down cleanly");
  } else if (kind == Kind::mail) {
    site_.config.access->mailbox.put(
        {link.text(), {reinterpret_cast<const char*>(body.data()), body.size()}});
  } else if (kind != Kind::ring) {
    peers_.onMessage(link, kind, body);
  } else if (const auto token = takeValue<std::uint64_t>(body)) {
    onRing(link, *token);
  }
}

void Links::sayGoodbye() {
  closing_ = true;
  peers_.clear();
  for (Link* link : open_) {
    if (link->ended()) continue;
    (link->data().connected() ? link->data() : link->control()).send(Kind::bye, {});
  }
}

// A peer closes its connections when it reads the goodbye.
bool Links::lingers() const {
  return std::ranges::any_of(open_, [](Link* link) { return link->control().healthy(realTime()); });
}

void Links::closeAll() {
  timer_.cancel();
  for (Link* link : open_) link->end(engine::DownCause::bye, "");
  for (const auto& call : std::exchange(calls_, {})) call->cancel();
  forwarder_.closeAll();
}

void Links::introduce(const std::string& address, std::function<void(const Introduction&)> done) {
  const auto endpoint = parseEndpoint(address);
  if (!endpoint)
    throw std::invalid_argument("papilio: '" + address + "' is not of the form IP:PORT");
  const auto on_frame = [this, done](Call& call, Kind kind, ByteView body) {
    if (kind == Kind::secured) {
      call.connection().send(Kind::link_hello, encodeLinkHello(site_.helloOver(call.connection())));
      return;
    }
    done(onIntroduced(call, kind, body));
    call.cancel();
  };
  const auto on_failure = [done](Call&, Call::Failure failure, const std::string& why) {
    done({"", why, failure == Call::Failure::other_job});
  };
  calls_.push_back(Call::start(site_, {*endpoint}, on_frame, on_failure));
  tickIn({});
}

Introduction Links::onIntroduced(Call& call, Kind kind, ByteView body) {
  const bool miner = call.connection().session().peer().ticket.miner;  // its refusal is not final
  if (kind == Kind::refusal) return {"", printable(body), !miner};
  const auto hello = site_.readHello(call.connection(), body);
  if (!hello) return {"", "its answer is malformed"};
  if (Link* link = linkTo(hello->record)) link->onReachedAt(call.target().endpoint);
  return {hello->record, ""};
}

std::vector<LinkInfo> Links::list() const {
  std::vector<LinkInfo> out;
  out.reserve(links_.size());
  for (const auto& [record, link] : links_) out.push_back(link.info());
  return out;
}

std::string Links::seenAs() const {
  return site_.seen_as.is_unspecified() ? "" : site_.seen_as.to_string();
}

bool Links::post(const std::string& record, ByteView mail) {
  if (mail.size() > kMaxMailBytes) throw std::invalid_argument("papilio: mail is limited to 1 MiB");
  Link* link = linkTo(record);
  if (link == nullptr || link->ended() || link->data().state().unsentBytes() >= kMostUnsentMail) {
    return false;
  }
  // A member that was evicted fetches its state this way, and must not inherit the last pace.
  if (mail.size() > kMaxMailBytes / 16) link->data().pace(0);
  link->data().send(Kind::mail, {mail});
  return true;
}

void Links::revoke(const std::vector<std::uint64_t>& serials) {
  site_.revoked.insert(serials.begin(), serials.end());
  for (auto& [record, link] : links_) {
    if (const auto& member = link.member(); member && site_.isRevoked(*member)) {
      link.end(engine::DownCause::connection_closed, "the owner has revoked its invitation");
    }
  }
}

void Links::bind(const Bindings& changed) {
  for (const auto& [serial, key] : changed) {
    site_.bound.erase(serial);
    if (key) site_.bound.emplace(serial, *key);
  }
  for (auto& [record, link] : links_) {
    if (const auto& member = link.member(); member && site_.hasWrongKey(*member)) {
      link.end(engine::DownCause::connection_closed, "another key has used its invitation first");
    }
  }
}

void Links::declareEnded(const std::string& record) {
  if (Link* link = linkTo(record))
    link->end(engine::DownCause::process_exit, "reported by its host");
}

void Links::flood(const std::string& record, Duration duration) {
  if (Link* link = linkTo(record)) link->data().flood(duration);
}

}  // namespace papilio::control
