// Converts keys and signatures from and to Python's bytes.
#pragma once

#include <pybind11/pybind11.h>

#include <algorithm>
#include <string>

#include "tls/keys.hpp"

namespace papilio::keys {

using Text = const std::string&;

inline tls::ByteView rawOf(Text bytes) { return std::as_bytes(std::span(bytes)); }

inline pybind11::bytes pythonBytes(tls::ByteView bytes) {
  return {reinterpret_cast<const char*>(bytes.data()), bytes.size()};
}

inline tls::Key keyFrom(Text bytes) {
  tls::Key key{};
  if (bytes.size() != key.size()) throw pybind11::value_error("papilio: a key must have 32 bytes");
  std::ranges::copy(rawOf(bytes), key.begin());
  return key;
}

}  // namespace papilio::keys
