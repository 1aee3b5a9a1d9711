#include "control/link/link.hpp"

#include <algorithm>

namespace papilio::control {

namespace {

constexpr Duration kBetweenWays = 150ms;
constexpr std::uint64_t kMostRetainedForEcho = 64 << 10;
constexpr Duration kLongestHandshake = 60s;  // as long as a listener waits

Redial::Path pathOf(const Channel& channel, Time now) {
  if (!channel.healthy(now)) return Redial::Path::none;
  return channel.relayed() ? Redial::Path::relayed : Redial::Path::direct;
}

}  // namespace

Link::Link(Site& site, Observer& observer, const std::string& record)
    : site_(site),
      observer_(observer),
      text_(record),
      record_(parseRecord(record)),
      control_(makeChannel(Purpose::control)),
      data_(makeChannel(Purpose::data)) {}

Link::DialedChannel Link::makeChannel(Purpose purpose) {
  return {purpose,
          Channel(leads(),
                  {[this](Kind kind, ByteView body) { onMessage(kind, body); },
                   [this] { observer_.onRoom(*this); }, [this] { observer_.onInterrupted(); }}),
          Redial(leads()),
          {},
          site_.own.process.value ^ record_.process.value};
}

bool Link::leads() const {
  const std::uint64_t own = site_.own.process.value, theirs = record_.process.value;
  return (own < theirs) != ((own + theirs) % 2 == 0);
}

bool Link::crossesInternet() const {
  return (site_.own.exposed || record_.exposed) && site_.own.network != record_.network;
}

bool Link::direct(Time now) const { return pathOf(control_.channel, now) == Redial::Path::direct; }

std::vector<Endpoint> Link::ways() const {
  std::vector<Endpoint> out;
  const auto add = [&](const Endpoint& way) {
    if (!std::ranges::contains(out, way)) out.push_back(way);
  };
  if (reached_) add(*reached_);
  // A private address of another household would lead to some device in this one.
  const bool neighbour =
      !crossesInternet() || isPrivate(site_.seen_as) || claimed_ == site_.seen_as;
  for (const Endpoint& way : waysTo(record_, site_.own.network)) {
    if (neighbour || !isPrivate(way.address()) || way.address() == observed_) add(way);
  }
  // The peer's address may have changed, or its router may forward the port.
  if (!isPrivate(claimed_)) add({claimed_, record_.endpoints.front().port()});
  return out;
}

Duration Link::silence(Time now) const {
  const Channel& channel = control_.channel;
  if (channel.connected() && !channel.relayed() && !channel.tcp().unanswered) return {};
  const Time since = member_ ? begun_ : std::max(begun_, std::min(awaited_until_, now));
  return now - std::max(since, channel.state().heard());
}

LinkInfo Link::info() const {
  LinkInfo out;
  out.record = text_;
  const char* living = control_.channel.healthy(realTime()) ? "up" : "interrupted";
  out.state = ended_ ? "ended" : member_ ? living : "connecting";
  out.why = why_;
  out.relayed = data_.channel.connected() ? data_.channel.relayed() : control_.channel.relayed();
  if (reached_) out.address = textOf(*reached_);
  if (!observed_.is_unspecified()) out.observed = observed_.to_string();
  for (const Endpoint& way : ways()) out.addresses.push_back(textOf(way));
  out.round_trip = round_trip_.value();
  out.measuring = !ended_ && echo_requested_.has_value();
  out.delivered = data_.channel.delivered();
  out.received = data_.channel.received();
  out.member = member_;
  return out;
}

void Link::onMessage(Kind kind, ByteView body) {
  if (kind == Kind::echo_request) {
    // A peer that asks without reading the answers must not fill this process's memory.
    if (control().state().retainedBytes() < kMostRetainedForEcho) {
      control().send(Kind::echo, {});
    }
  } else if (kind != Kind::echo) {
    observer_.onMessage(*this, kind, body);
  } else if (const auto requested = std::exchange(echo_requested_, std::nullopt)) {
    round_trip_.onEcho(realTime() - *requested);
    requestEcho();
  }
}

void Link::requestEcho() {
  if (round_trip_.settled() || echo_requested_) return;
  echo_requested_ = realTime();
  control().send(Kind::echo_request, {});
}

void Link::onReachedAt(const Endpoint& endpoint) {
  if (std::exchange(reached_, endpoint) != endpoint) hurry();
}

void Link::hurry() {
  control_.redial.hurry();
  data_.redial.hurry();
}

void Link::tick(Time now, bool isolated) {
  control().tick(now);
  data().tick(now);
  const Duration unheard = now - std::max(begun_, control().state().heard());
  if (unheard > site_.config.resume_limit && silence(now) > Duration{}) {
    return end(engine::DownCause::unreachable, "reconnecting timed out: " + why_);
  }
  dial(control_, now, isolated);
  // After a while, one channel is enough to find out when the peer is back.
  if (unheard > 5s) return data_.redial.hurry();
  dial(data_, now, isolated);
}

void Link::dial(DialedChannel& dialed, Time now, bool isolated) {
  const Redial::Path path = pathOf(dialed.channel, now);
  const Redial::Due due = dialed.redial.look(now, path, isolated);
  dialed.needs_forwarder = path == Redial::Path::none && (dialed.needs_forwarder || due.relayed);
  std::erase_if(dialed.calls, [](const auto& call) { return call->over(); });
  if (due.direct) {
    int before = 0;
    const Duration limit = member_ ? Call::kHandshakeTime : first_handshake_time_;
    for (const Endpoint& way : ways()) place(dialed, {way, {}, kBetweenWays * before++, limit});
  }
}

bool Link::DialedChannel::callsThrough(const std::vector<Endpoint>& forwarders) const {
  return std::ranges::any_of(calls, [&](const auto& call) {
    return !call->over() && call->target().behind &&
           std::ranges::count(forwarders, call->target().endpoint) > 0;
  });
}

int Link::callsThrough(const std::vector<Endpoint>& forwarders) const {
  return (control_.callsThrough(forwarders) ? 1 : 0) + (data_.callsThrough(forwarders) ? 1 : 0);
}

int Link::dialThrough(const std::vector<Endpoint>& forwarders) {
  int started = 0;
  for (DialedChannel* dialed : {&control_, &data_}) {
    if (ended_ || !dialed->needs_forwarder || dialed->callsThrough(forwarders)) continue;
    dialed->needs_forwarder = false;
    place(*dialed, {forwarders[dialed->turn++ % forwarders.size()], record_.process});
    ++started;
  }
  return started;
}

void Link::place(DialedChannel& dialed, const Call::Target& target) {
  const auto same = [&](const auto& call) { return call->target().endpoint == target.endpoint; };
  if (std::ranges::any_of(dialed.calls, same)) return;
  const auto on_frame = [this, &dialed](Call& call, Kind kind, ByteView body) {
    kind == Kind::secured ? onSecured(dialed, call) : onAnswer(dialed, call, kind, body);
  };
  dialed.calls.push_back(
      Call::start(site_, target, on_frame, std::bind_front(&Link::onFailure, this)));
}

void Link::onSecured(DialedChannel& dialed, Call& call) {
  if (!record_.belongsTo(call.connection().session().peer())) {
    call.cancel();
    return onFailure(call, Call::Failure::nobody_listens, "another process answers there");
  }
  const bool relayed = call.connection().nested();
  if (!relayed && !reached_) reached_ = call.target().endpoint;
  const Time now = realTime();
  dialed.channel.tick(now);
  const auto offered = relayed ? Redial::Path::relayed : Redial::Path::direct;
  if (pathOf(dialed.channel, now) >= offered) return call.cancel();
  sayHello(dialed, call.connection(), dialed.channel.propose());
}

void Link::sayHello(DialedChannel& dialed, Connection& connection, std::uint64_t number) {
  LinkHello hello = site_.helloOver(connection);
  hello.purpose = dialed.purpose;
  hello.addressee = record_.process;
  hello.connection = number;
  hello.received = dialed.channel.state().received();
  connection.send(Kind::link_hello, encodeLinkHello(hello));
}

void Link::onAnswer(DialedChannel& dialed, Call& call, Kind kind, ByteView body) {
  if (kind == Kind::refusal) return end(engine::DownCause::rejected, printable(body));
  const auto hello =
      kind == Kind::link_hello ? site_.readHello(call.connection(), body) : std::nullopt;
  if (!hello) return call.cancel();
  if (hello->record != text_) {
    call.cancel();
    // The same key on the same host now has the port, so the old process cannot be alive.
    const Record now = parseRecord(hello->record);
    if (now.network == record_.network && now.endpoints == record_.endpoints) {
      end(engine::DownCause::connection_closed, "its process was restarted");
    }
    return;
  }
  if (!call.target().behind) reached_ = call.target().endpoint;
  adopt(dialed, call.release(), *hello, tls::Role::dialer);
}

bool Link::listenedAt(const Call::Target& target) const {
  const auto address = target.endpoint.address();
  return !target.behind && (target.endpoint == reached_ || address.is_loopback() ||
                            (address == observed_ && !reached_));
}

// On the internet, routers and proxies also refuse calls. If that counted as a death, both ends
// would continue alone.
void Link::onFailure(const Call& call, Call::Failure failure, const std::string& why) {
  why_ =
      (call.target().behind ? "through " : "") + textOf(call.target().endpoint) + " (" + why + ")";
  if (failure == Call::Failure::slow && !call.target().behind &&
      call.target().handshake_time < kLongestHandshake) {
    first_handshake_time_ = std::min(2 * call.target().handshake_time, kLongestHandshake);
    awaited_until_ = realTime() + first_handshake_time_;
  }
  if (failure == Call::Failure::nobody_listens && !crossesInternet() && !control().connected() &&
      listenedAt(call.target())) {
    end(member_ ? engine::DownCause::connection_closed : engine::DownCause::unreachable, why_);
  }
}

void Link::answer(const ConnectionPtr& connection, const LinkHello& theirs) {
  adopt(theirs.purpose == Purpose::control ? control_ : data_, connection, theirs,
        tls::Role::listener);
}

void Link::adopt(DialedChannel& dialed, const ConnectionPtr& connection, const LinkHello& theirs,
                 tls::Role role) {
  const bool resumes = !dialed.channel.healthy(realTime()) && dialed.channel.state().received() > 0;
  if (!dialed.channel.adopt(connection, theirs)) return connection->close();
  if (crossesInternet()) dialed.channel.tune(site_.config.congestion);
  if (role == tls::Role::listener) sayHello(dialed, *connection, theirs.connection);
  std::error_code invalid;
  claimed_ = asio::ip::make_address(theirs.my_address, invalid);
  if (!connection->nested()) {
    observed_ = peerAddress(*connection);
    if (!isPrivate(observed_)) claimed_ = observed_;
    round_trip_.onKernel(dialed.channel.tcp().round_trip);
    if (dialed.purpose == Purpose::control) requestEcho();
  }
  why_.clear();
  site_.counters.resumed += resumes ? 1 : 0;
  if (resumes && site_.config.log) {
    site_.config.log("the link to " + theirs.process.host + " has resumed on a new connection");
  }
  if (!std::exchange(member_, connection->session().peer())) {
    engine::PeerHello hello = theirs.process;
    hello.address = textOf(reached_.value_or(record_.endpoints.front()));
    observer_.onUp(*this, hello);
  }
  dialed.channel.write();
}

void Link::end(engine::DownCause cause, const std::string& why) {
  if (std::exchange(ended_, true)) return;
  why_ = why;
  for (DialedChannel* dialed : {&control_, &data_}) {
    for (const auto& call : std::exchange(dialed->calls, {})) call->cancel();
    dialed->channel.close();
  }
  observer_.onEnded(*this, cause);
}

}  // namespace papilio::control
