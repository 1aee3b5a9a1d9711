// An accepted address record formats to the same text, and its endpoints survive their text form.
#include <stdexcept>

#include "control/record.hpp"
#include "fuzz/fuzz.hpp"

namespace papilio::fuzz {

std::vector<Bytes> seeds() {
  std::vector<Bytes> out;
  control::Record record;
  for (const std::string endpoint : {"192.0.2.1:5000", "[2001:db8::1]:5000", "127.0.0.1:1"}) {
    record.endpoints.push_back(*control::parseEndpoint(endpoint));
    for (const std::string& text : {endpoint, control::formatRecord(record)}) {
      const auto bytes = std::as_bytes(std::span(text));
      out.emplace_back(bytes.begin(), bytes.end());
    }
  }
  return out;
}

bool parseOne(std::span<const std::byte> input) {
  const std::string text(reinterpret_cast<const char*>(input.data()), input.size());
  if (control::parseEndpoint(text)) return true;
  try {
    const control::Record record = control::parseRecord(text);
    require(control::formatRecord(record) == text && !record.endpoints.empty());
    for (const auto& endpoint : control::waysTo(record, record.network)) {
      require(control::parseEndpoint(control::textOf(endpoint)) == endpoint);
    }
    return true;
  } catch (const std::invalid_argument&) {
    return false;
  }
}

}  // namespace papilio::fuzz
