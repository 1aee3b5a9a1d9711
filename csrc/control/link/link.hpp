// The link to one process: two channels, and the calls that keep them connected. Control messages
// have a channel of their own, so that they never wait behind tensors.
#pragma once

#include "control/link/call.hpp"
#include "control/link/channel.hpp"
#include "control/link/round_trip.hpp"
#include "core/redial.hpp"

namespace papilio::control {

class Link {
 public:
  struct Observer {
    virtual ~Observer() = default;
    virtual void onUp(Link& link, const engine::PeerHello& hello) = 0;  // at most once
    virtual void onEnded(Link& link, engine::DownCause cause) = 0;      // at most once
    virtual void onMessage(Link& link, Kind kind, ByteView body) = 0;
    virtual void onRoom(Link& link) = 0;
    virtual void onInterrupted() = 0;  // asks for a tick()
  };

  Link(Site& site, Observer& observer, const std::string& record);

  const std::string& text() const { return text_; }
  const Record& record() const { return record_; }
  const std::optional<tls::Member>& member() const { return member_; }
  const std::string& why() const { return why_; }
  bool ended() const { return ended_; }
  Channel& control() { return control_.channel; }
  Channel& data() { return data_.channel; }
  bool direct(Time now) const;  // and healthy
  // The addresses to dial, starting with one that has worked.
  std::vector<Endpoint> ways() const;
  bool reached() const { return reached_.has_value(); }
  // How long the peer's host has been out of reach. A stopped process does not count.
  Duration silence(Time now) const;
  LinkInfo info() const;

  void tick(Time now, bool isolated);
  // `forwarders` are the addresses of the members that could forward a connection now.
  int callsThrough(const std::vector<Endpoint>& forwarders) const;
  // Starts the forwarded calls that are due, and returns their number.
  int dialThrough(const std::vector<Endpoint>& forwarders);
  bool leads() const;  // true at exactly one end, and for about half of a process's links
  void hurry();
  void onReachedAt(const Endpoint& endpoint);
  void onRoundTrip(Duration took) { round_trip_.onEcho(took); }
  void answer(const ConnectionPtr& connection, const LinkHello& theirs);
  void end(engine::DownCause cause, const std::string& why);

 private:
  struct DialedChannel {
    Purpose purpose;
    Channel channel;
    Redial redial;
    std::vector<std::shared_ptr<Call>> calls{};
    std::uint64_t turn = 0;  // among the forwarders
    bool needs_forwarder = false;

    bool callsThrough(const std::vector<Endpoint>& forwarders) const;
  };

  DialedChannel makeChannel(Purpose purpose);
  bool crossesInternet() const;
  void onMessage(Kind kind, ByteView body);
  void requestEcho();
  void dial(DialedChannel& dialed, Time now, bool isolated);
  void place(DialedChannel& dialed, const Call::Target& target);
  void onSecured(DialedChannel& dialed, Call& call);
  void onAnswer(DialedChannel& dialed, Call& call, Kind kind, ByteView body);
  void onFailure(const Call& call, Call::Failure failure, const std::string& why);
  bool listenedAt(const Call::Target& target) const;
  void sayHello(DialedChannel& dialed, Connection& connection, std::uint64_t number);
  void adopt(DialedChannel& dialed, const ConnectionPtr& connection, const LinkHello& theirs,
             tls::Role role);

  Site& site_;
  Observer& observer_;
  const std::string text_;
  const Record record_;
  const Time begun_ = realTime();
  // Until the link is first up, each handshake that times out gives the next one twice the time.
  Duration first_handshake_time_ = Call::kHandshakeTime;
  Time awaited_until_{};  // the peer's host is not silent before then
  DialedChannel control_;
  DialedChannel data_;
  std::optional<tls::Member> member_;  // once the link has been up
  std::optional<Endpoint> reached_;
  asio::ip::address observed_;  // on the last direct connection
  asio::ip::address claimed_;   // LinkHello::my_address
  RoundTrip round_trip_;
  std::optional<Time> echo_requested_;
  std::string why_;
  bool ended_ = false;
};

}  // namespace papilio::control
