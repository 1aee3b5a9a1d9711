#include "control/link/site.hpp"

namespace papilio::control {

asio::ip::address peerAddress(Connection& connection) {
  if (connection.nested()) return {};
  std::error_code closed;
  return unmapped(connection.socket().remote_endpoint(closed).address());
}

LinkHello Site::helloOver(Connection& connection) const {
  LinkHello hello;
  hello.version = config.version;
  hello.record = formatRecord(own);
  hello.your_address = peerAddress(connection).to_string();
  hello.my_address = seen_as.to_string();
  hello.process = config.self;
  hello.process.data_address.clear();
  return hello;
}

std::optional<LinkHello> Site::readHello(const Connection& connection, ByteView bytes) try {
  auto hello = parseLinkHello(bytes);
  if (!hello) return std::nullopt;
  const Record record = parseRecord(hello->record);
  if (!record.belongsTo(connection.session().peer())) return std::nullopt;
  if (record.process == own.process) return hello;
  hello->process.process = record.process;
  hello->process.host = printable(std::as_bytes(std::span(hello->process.host)));
  std::error_code invalid;
  const auto seen = asio::ip::make_address(hello->your_address, invalid);
  if (!seen.is_unspecified() && (!isPrivate(seen) || isPrivate(seen_as))) seen_as = seen;
  return hello;
} catch (const std::invalid_argument&) {
  return std::nullopt;
}

}  // namespace papilio::control
