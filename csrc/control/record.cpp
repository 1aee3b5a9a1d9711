#include "control/record.hpp"

#include <openssl/evp.h>

#include <algorithm>
#include <array>
#include <charconv>
#include <span>
#include <stdexcept>

#include "control/control_plane.hpp"
#include "core/bytes.hpp"
#include "core/view.hpp"

namespace papilio::control {

namespace {

constexpr std::string_view kRecordWord = "papilio6 ";

template <class Number>
bool parseNumber(std::string_view text, int base, Number& out) {
  const auto parsed = std::from_chars(text.data(), text.data() + text.size(), out, base);
  return parsed.ec == std::errc{} && parsed.ptr == text.data() + text.size();
}

// So much fits: records travel in control messages too, where they are limited.
constexpr std::size_t kMostBytes = (kMaxRecordBytes - kRecordWord.size()) / 4 * 3;
constexpr std::uint8_t kApart = 0x40;  // in the byte that counts the endpoints
constexpr std::uint8_t kEncrypted = 0x20, kExposed = 0x10, kMiner = 0x08;
constexpr std::size_t kHead = 8 + 8 + 4 + sizeof(tls::KeyHash) + 2;
static_assert((kMostBytes - kHead) / 6 < kMiner, "each has an address and a port at least");

std::vector<std::byte> bytesOf(const Endpoint& endpoint) {
  ByteWriter writer;
  writer.write(endpoint.port());
  writer.write(static_cast<std::uint8_t>(endpoint.address().is_v6() ? 16 : 4));
  if (endpoint.address().is_v6()) {
    writer.write(endpoint.address().to_v6().to_bytes());
  } else {
    writer.write(endpoint.address().to_v4().to_bytes());
  }
  return writer.take();
}

// Whatever is short reads as zeros, and is found out by tryParse().
Endpoint readEndpoint(ByteReader& reader) {
  const auto port = reader.read<std::uint16_t>();
  if (reader.read<std::uint8_t>() == 4) {
    return {asio::ip::address_v4(reader.read<asio::ip::address_v4::bytes_type>()), port};
  }
  return {asio::ip::address_v6(reader.read<asio::ip::address_v6::bytes_type>()), port};
}

std::optional<Record> tryParse(const std::string& text) {
  if (text.size() > kMaxRecordBytes || !text.starts_with(kRecordWord)) return std::nullopt;
  const auto code = std::string_view(text).substr(kRecordWord.size());
  std::vector<std::byte> bytes(code.size() / 4 * 3 + 3);
  const int size = EVP_DecodeBlock(reinterpret_cast<unsigned char*>(bytes.data()),
                                   reinterpret_cast<const unsigned char*>(code.data()),
                                   static_cast<int>(code.size()));
  if (size <= 0) return std::nullopt;
  const std::span<const std::byte> decoded(bytes.data(), static_cast<std::size_t>(size));
  ByteReader reader(decoded);
  Record out;
  out.process = ProcessId{reader.read<std::uint64_t>()};
  out.host = reader.read<std::uint64_t>();
  out.network = reader.read<std::uint32_t>();
  out.key = reader.read<tls::KeyHash>();
  out.sees_gpu = reader.read<std::uint8_t>() != 0;
  const auto count = reader.read<std::uint8_t>();
  out.apart = (count & kApart) != 0;
  out.encrypted = (count & kEncrypted) != 0;
  out.exposed = (count & kExposed) != 0;
  out.miner = (count & kMiner) != 0;
  for (int i = 0; i < count % kMiner; ++i) {
    out.endpoints.push_back(readEndpoint(reader));
    if (out.endpoints.back().port() == 0) return std::nullopt;
  }
  // One text for each record: nothing else is one.
  if (out.endpoints.empty() || formatRecord(out) != text) return std::nullopt;
  return out;
}

std::string joined(const std::vector<Endpoint>& endpoints, const char* between) {
  std::string out;
  for (const auto& endpoint : endpoints) out += (out.empty() ? "" : between) + textOf(endpoint);
  return out;
}

}  // namespace

std::optional<Endpoint> parseEndpoint(std::string_view text) {
  const auto colon = text.rfind(':');
  if (colon == std::string_view::npos) return std::nullopt;
  auto place = text.substr(0, colon);
  const bool six = place.starts_with('[') && place.ends_with(']');
  if (six) place = place.substr(1, place.size() - 2);
  std::error_code error;
  const auto address = asio::ip::make_address(place, error);
  std::uint16_t port = 0;
  const bool number = parseNumber(text.substr(colon + 1), 10, port);
  if (error || address.is_v6() != six || !number || port == 0) return std::nullopt;
  return Endpoint(address, port);
}

std::string textOf(const Endpoint& endpoint) {
  const auto address = endpoint.address().to_string();
  return (endpoint.address().is_v6() ? "[" + address + "]" : address) + ":" +
         std::to_string(endpoint.port());
}

std::string textOf(const std::vector<Endpoint>& endpoints) { return joined(endpoints, ", "); }

std::string formatRecord(const Record& record) {
  std::vector<std::byte> places;
  std::uint8_t count = 0;
  for (const auto& endpoint : record.endpoints) {
    const auto bytes = bytesOf(endpoint);
    if (kHead + places.size() + bytes.size() > kMostBytes) continue;
    places.insert(places.end(), bytes.begin(), bytes.end());
    ++count;
  }
  ByteWriter writer;
  writer.write(record.process.value);
  writer.write(record.host);
  writer.write(record.network);
  writer.write(record.key);
  writer.write(static_cast<std::uint8_t>(record.sees_gpu));
  writer.write(static_cast<std::uint8_t>(
      count | (record.apart ? kApart : 0) | (record.encrypted ? kEncrypted : 0) |
      (record.exposed ? kExposed : 0) | (record.miner ? kMiner : 0)));
  auto all = writer.take();
  all.insert(all.end(), places.begin(), places.end());
  std::array<unsigned char, kMaxRecordBytes + 4> code{};
  const int size = EVP_EncodeBlock(code.data(), reinterpret_cast<const unsigned char*>(all.data()),
                                   static_cast<int>(all.size()));
  return std::string(kRecordWord) + std::string(code.begin(), code.begin() + size);
}

Record parseRecord(const std::string& text) {
  if (auto record = tryParse(text)) return std::move(*record);
  throw std::invalid_argument(
      "'" + text.substr(0, 200) +
      "' is no address record of this version of papilio: install the same one for all ranks");
}

asio::ip::address unmapped(const asio::ip::address& address) {
  if (!address.is_v6() || !address.to_v6().is_v4_mapped()) return address;
  return asio::ip::make_address_v4(asio::ip::v4_mapped, address.to_v6());
}

std::vector<Endpoint> waysTo(const Record& record, std::uint32_t network) {
  auto out = record.endpoints;
  const auto loopback = [](const Endpoint& e) { return e.address().is_loopback(); };
  if (record.network == network) {
    std::stable_partition(out.begin(), out.end(), loopback);
  } else {
    std::erase_if(out, loopback);
  }
  return out;
}

bool usesLink(const Record& a, const Record& b) {
  if (a.host == b.host && !a.apart && !b.apart) return false;  // they share memory
  return a.encrypted || b.encrypted || ((a.exposed || b.exposed) && a.network != b.network);
}

bool isPrivate(const asio::ip::address& address) {
  const auto plain = unmapped(address);
  if (plain.is_loopback() || plain.is_unspecified()) return true;
  if (plain.is_v6()) {
    const auto six = plain.to_v6();
    return six.is_link_local() || six.is_site_local() || (six.to_bytes()[0] & 0xfe) == 0xfc;
  }
  const auto within = [four = plain.to_v4().to_uint()](unsigned a, unsigned b, int bits) {
    return four >> (32 - bits) == (a << 8 | b) >> (16 - bits);
  };
  // Container networks also use the last two, which the internet does not route.
  return within(10, 0, 8) || within(172, 16, 12) || within(192, 168, 16) || within(169, 254, 16) ||
         within(100, 64, 10) || within(198, 18, 15) || within(240, 0, 4);
}

bool isPublic(const std::string& address) {
  if (const auto endpoint = parseEndpoint(address)) return !isPrivate(endpoint->address());
  std::error_code error;
  const auto parsed = asio::ip::make_address(address, error);
  return !error && !isPrivate(parsed);
}

LinkUse linkUseOf(const std::vector<std::string>& records) {
  std::vector<Record> known;
  for (const auto& text : records) {
    if (auto record = tryParse(text)) known.push_back(std::move(*record));
  }
  LinkUse out;
  for (const Record& a : known) {
    for (const Record& b : known) {
      out.any = out.any || usesLink(a, b);
      out.internet = out.internet || (usesLink(a, b) && a.exposed && a.network != b.network);
    }
  }
  return out;
}

bool isMiner(const std::string& record) {
  const auto parsed = tryParse(record);
  return parsed && parsed->miner;
}

std::uint64_t hostOf(const std::string& record) { return parseRecord(record).host; }
bool seesGpu(const std::string& record) { return parseRecord(record).sees_gpu; }
bool keepsApart(const std::string& record) { return parseRecord(record).apart; }
std::string placesIn(const std::string& record) { return textOf(parseRecord(record).endpoints); }

}  // namespace papilio::control
