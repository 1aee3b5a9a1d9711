// The fields of the protocol's plain structs, for code that must not forget one (packing.hpp): a
// field that is added later is there by itself, or does not compile.
#pragma once

#include <cstddef>
#include <tuple>
#include <type_traits>

#include "fault/machine.hpp"

namespace papilio::fault {

struct AnyField {
  template <class T>
  operator T() const;  // never called: only asks whether a struct has one more field
};

template <class T, class... Fields>
constexpr std::size_t countFields() {
  if constexpr (requires { T{Fields{}..., AnyField{}}; }) {
    return countFields<T, Fields..., AnyField>();
  } else {
    return sizeof...(Fields);
  }
}

// References to the fields, in their order.
template <class T>
auto fieldsOf(T& value) {
  using Plain = std::remove_const_t<T>;
  constexpr std::size_t count = countFields<Plain>();
  if constexpr (std::is_same_v<Plain, GroupOptions>) {
    auto& [mode, patience, fallback, strikes, blacklist, min_peers, quorum, weight, fingerprint,
           nonfinite, codec, crc, timeout, near, hierarchical, internet, miners] = value;
    return std::tie(mode, patience, fallback, strikes, blacklist, min_peers, quorum, weight,
                    fingerprint, nonfinite, codec, crc, timeout, near, hierarchical, internet,
                    miners);
  } else if constexpr (std::is_same_v<Plain, MachineConfig>) {
    auto& [group, view, me, size, options, absent, because, first, returned] = value;
    return std::tie(group, view, me, size, options, absent, because, first, returned);
  } else if constexpr (std::is_same_v<Plain, Report>) {
    // The machines do not know the algorithm.
    auto& [shape, seq, view, outcome, bytes, elapsed, chunks, blamed, late, self, algorithm] =
        value;
    return std::tie(shape, seq, view, outcome, bytes, elapsed, chunks, blamed, late, self);
  } else if constexpr (count == 1) {
    auto& [a] = value;
    return std::tie(a);
  } else if constexpr (count == 2) {
    auto& [a, b] = value;
    return std::tie(a, b);
  } else if constexpr (count == 3) {
    auto& [a, b, c] = value;
    return std::tie(a, b, c);
  } else if constexpr (count == 4) {
    auto& [a, b, c, d] = value;
    return std::tie(a, b, c, d);
  } else if constexpr (count == 5) {
    auto& [a, b, c, d, e] = value;
    return std::tie(a, b, c, d, e);
  } else {
    auto& [a, b, c, d, e, f] = value;  // does not compile: a larger struct is listed above
    return std::tie(a, b, c, d, e, f);
  }
}

}  // namespace papilio::fault
