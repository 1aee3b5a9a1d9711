#include "control/hello.hpp"

#include <algorithm>

#include "core/bytes.hpp"
#include "core/release.hpp"

namespace papilio::control {

namespace {

constexpr std::size_t kMaxText = 1024;
constexpr std::size_t kMaxDataAddress = 8 * 1024;

}  // namespace

std::vector<std::byte> encodeHello(const engine::PeerHello& hello) {
  ByteWriter writer;
  writer.write(hello.process.value);
  writer.write(hello.incarnation.value);
  writer.write(hello.pid);
  writer.write(hello.network);
  writer.writeText(hello.host, kMaxText);
  writer.writeText(hello.host_id, kMaxText);
  writer.writeText(hello.address, kMaxText);
  writer.writeText(hello.versions, kMaxText);
  const std::string_view address(reinterpret_cast<const char*>(hello.data_address.data()),
                                 hello.data_address.size());
  writer.writeText(address, kMaxDataAddress);
  return writer.take();
}

std::optional<engine::PeerHello> parseHello(std::span<const std::byte> bytes) {
  engine::PeerHello out;
  ByteReader reader(bytes);
  out.process = ProcessId{reader.read<std::uint64_t>()};
  out.incarnation = Incarnation{reader.read<std::uint32_t>()};
  out.pid = reader.read<std::uint32_t>();
  out.network = reader.read<std::uint32_t>();
  out.host = reader.readText(kMaxText);
  out.host_id = reader.readText(kMaxText);
  out.address = reader.readText(kMaxText);
  out.versions = reader.readText(kMaxText);
  const std::string address = reader.readText(kMaxDataAddress);
  const auto view = std::as_bytes(std::span(address));
  out.data_address.assign(view.begin(), view.end());
  return reader.exhausted() ? std::optional(std::move(out)) : std::nullopt;
}

std::optional<std::string> versionConflict(const engine::PeerHello& own,
                                           const engine::PeerHello& peer) {
  const auto here = releaseIn(own.versions);
  const auto there = releaseIn(peer.versions);
  if (!here || !there || here == there) return std::nullopt;
  return "it runs " + describe(*there) + ", but this rank runs " + describe(*here) + "; " +
         adviseCommonVersion(own.versions, peer.versions);
}

std::vector<std::byte> encodeLinkHello(const LinkHello& hello) {
  ByteWriter writer;
  writer.writeText(hello.version, kMaxText);
  writer.write(hello.purpose);
  writer.writeText(hello.record, kMaxText);
  writer.write(hello.addressee.value);
  writer.write(hello.connection);
  writer.write(hello.received);
  writer.writeText(hello.your_address, kMaxText);
  writer.writeText(hello.my_address, kMaxText);
  const auto process = encodeHello(hello.process);
  writer.write(static_cast<std::uint32_t>(process.size()));
  writer.writeBytes(process);
  return writer.take();
}

std::optional<LinkHello> parseLinkHello(std::span<const std::byte> bytes) {
  ByteReader reader(bytes);
  LinkHello out;
  out.version = reader.readText(kMaxText);
  out.purpose = reader.read<Purpose>();
  out.record = reader.readText(kMaxText);
  out.addressee = ProcessId{reader.read<std::uint64_t>()};
  out.connection = reader.read<std::uint64_t>();
  out.received = reader.read<std::uint64_t>();
  out.your_address = reader.readText(kMaxText);
  out.my_address = reader.readText(kMaxText);
  auto process = parseHello(reader.readBytes(reader.read<std::uint32_t>()));
  if (!process || !reader.exhausted() || out.purpose > Purpose::introduction) return std::nullopt;
  out.process = std::move(*process);
  return out;
}

std::string versionIn(std::span<const std::byte> link_hello) {
  const std::string version = ByteReader(link_hello).readText(kMaxText);
  return printable(std::as_bytes(std::span(version)));
}

std::string printable(std::span<const std::byte> text) {
  std::string out;
  for (const std::byte byte : text.first(std::min(text.size(), kMaxText))) {
    out += byte >= std::byte{' '} && byte <= std::byte{'~'} ? static_cast<char>(byte) : '?';
  }
  return out;
}

}  // namespace papilio::control
