// An authenticated member sends arbitrary frames to a real control plane over loopback. If the
// first byte is odd, they follow a valid hello; otherwise they are the first ones on the
// connection.
#include "control/connection.hpp"
#include "control/control_plane.hpp"
#include "control/hello.hpp"
#include "control/record.hpp"
#include "core/control_message.hpp"
#include "fuzz/fuzz.hpp"

namespace papilio::fuzz {

namespace {

using control::Kind;
using engine::PeerId;

void appendFrame(ByteWriter& out, Kind kind, tls::ByteView body) {
  out.write(static_cast<std::uint32_t>(body.size()));
  out.write(kind);
  out.writeBytes(body);
}

struct Target final : engine::ControlObserver {
  explicit Target(const tls::Identity& identity) {
    control::Config config;
    config.listen_address = "127.0.0.1";
    config.encrypted = config.apart = true;
    config.identity = identity;
    plane = control::makeControlPlane(config, *this, drive_lock);
  }
  void onNewPeer(const std::string& record) override { plane->connect(PeerId{0}, record, {}); }
  void onPeerUp(PeerId, const engine::PeerHello&) override { require(!std::exchange(up, true)); }
  void onPeerDown(PeerId, engine::DownCause, const std::string&) override {}
  void onFrame(PeerId, tls::ByteView frame) override {
    require(up && frame.size() <= kMaxControlBytes);
  }
  void onLinkMessage(PeerId, tls::ByteView header, tls::ByteView payload) override {
    message.writeBytes(header);
    message.writeBytes(payload);
  }
  void onPing(PeerId, const engine::TransportNote&) override {}
  void onPong(PeerId, Duration) override {}

  engine::DriveLock drive_lock;
  std::unique_ptr<engine::ControlPlane> plane;
  ByteWriter message;
  bool up = false;
};

// The record has only a loopback address of another network, so the target dials nobody.
Bytes helloOf(const tls::Context& context, const control::Record& target) {
  control::Record record = target;
  record.process = ProcessId{1};
  record.network += 1;
  record.key = tls::hashOf(context.key());
  return control::encodeLinkHello(
      {"", control::Purpose::data, formatRecord(record), target.process, 2, 0, "", "", {}});
}

}  // namespace

std::vector<Bytes> seeds() {
  ByteWriter all;
  all.write(std::uint8_t{1});
  appendFrame(all, Kind::acknowledgement, Bytes(8));
  std::uint64_t number = 0;
  for (const Kind kind : {Kind::tensor, Kind::data, Kind::ping, Kind::mail, Kind::ring}) {
    ByteWriter body;
    body.write(number++);
    body.write(kind);
    body.writeBytes(Bytes(24));
    appendFrame(all, Kind::numbered, body.view());
  }
  return {all.take()};
}

bool parseOne(std::span<const std::byte> input) {
  if (input.empty()) return false;
  static const tls::Identity identity = tls::identityFromSecret({});
  static const tls::Context context(identity);
  Target target(identity);
  const std::lock_guard held(target.drive_lock);
  const control::Record record = control::parseRecord(target.plane->localRecord());
  ByteWriter frames;
  if ((input[0] & std::byte{1}) != std::byte{}) {
    appendFrame(frames, Kind::link_hello, helloOf(context, record));
  }
  frames.writeBytes(input.subspan(1));

  asio::io_context io;
  asio::ip::tcp::socket socket(io);
  socket.connect(record.endpoints.front());
  socket.set_option(asio::socket_base::linger(true, 0));  // or the ports would run out
  socket.set_option(asio::ip::tcp::no_delay(true));
  tls::Session session(context, tls::Role::dialer);
  for (bool sent = false; !sent;) {
    Bytes received(socket.available()), wire, ignored;
    asio::read(socket, asio::buffer(received));
    require(session.decrypt(received, ignored));
    sent = session.established();
    session.encrypt(sent ? frames.view() : tls::ByteView{}, wire);
    asio::write(socket, asio::buffer(wire));
    target.plane->wait(1ms);
  }
  target.plane->links()->deliver();
  return !target.message.view().empty();
}

}  // namespace papilio::fuzz
