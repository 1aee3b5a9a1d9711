// Values of the protocol as bytes, for traces: little-endian, in the order of their fields. What
// travels between ranks has the encoding that it has there (core/wire.hpp, control_message.hpp).
#pragma once

#include <map>
#include <optional>
#include <string>
#include <type_traits>
#include <variant>
#include <vector>

#include "core/bytes.hpp"
#include "core/control_message.hpp"
#include "core/shape_wire.hpp"
#include "core/wire.hpp"
#include "trace/fields.hpp"

namespace papilio::fault {

template <class T>
concept Scalar = std::is_arithmetic_v<T> || std::is_enum_v<T>;
template <class T>
concept Plain = std::is_aggregate_v<T>;

// Allocates nothing once its memory has grown to the largest value.
class Packer {
 public:
  // Without texts: for a digest of what a machine does, which no rewording changes.
  explicit Packer(bool with_texts = true) : with_texts_(with_texts) {}

  std::span<const std::byte> view() const { return out_.view(); }
  void clear() { out_.clear(); }

  template <Scalar T>
  void put(T value) {
    out_.write(value);
  }
  template <class Tag, class Rep>
  void put(StrongId<Tag, Rep> id) {
    out_.write(id.value);
  }
  void put(Duration duration) { out_.write(duration.count()); }
  void put(Time time) { put(time.time_since_epoch()); }
  void put(const std::string& text) {
    if (with_texts_) out_.writeText(text, kMaxText);
  }
  void put(const ContributorSet& set) {
    for (const auto word : set.words()) out_.write(word);
  }
  void put(const RoundShape& shape) { writeShape(out_, shape); }
  void put(const ControlBody& body) { writeBody(out_, body); }
  // A message is judged, then accepted: the second time one byte stands for its header.
  void put(const DataHeader& header) {
    const bool known = header == last_;
    put(known);
    if (known) return;
    last_ = header;
    EncodedHeader encoded;
    encode(header, encoded);
    put(encoded.size);
    out_.writeBytes(encoded.view());
  }
  template <class T>
  void put(const std::optional<T>& value) {
    put(value.has_value());
    if (value) put(*value);
  }
  template <class T>
  void put(const std::vector<T>& values) {
    put(static_cast<std::uint32_t>(values.size()));
    for (const T& value : values) put(value);
  }
  template <class K, class V>
  void put(const std::map<K, V>& values) {
    put(static_cast<std::uint32_t>(values.size()));
    for (const auto& [key, value] : values) {
      put(key);
      put(value);
    }
  }
  template <class... T>
  void put(const std::variant<T...>& value) {
    put(static_cast<std::uint8_t>(value.index()));
    std::visit([&](const auto& one) { put(one); }, value);
  }
  template <Plain T>
  void put(const T& value) {
    std::apply([&](const auto&... field) { (put(field), ...); }, fieldsOf(value));
  }

  static constexpr std::size_t kMaxText = 4096;  // of a longer one, the beginning

 private:
  ByteWriter out_;
  bool with_texts_;
  DataHeader last_;
};

// Reads what a Packer wrote. What can not be one of its values is an error, which stays.
class Unpacker {
 public:
  // `last`: the header that the Packer would have known.
  Unpacker(std::span<const std::byte> bytes, DataHeader& last) : in_(bytes), last_(last) {}

  // Everything was read, and all of it made sense.
  bool exhausted() const { return in_.exhausted(); }

  template <class T>
  T take() {
    T value{};
    get(value);
    return value;
  }
  template <Scalar T>
  void get(T& value) {
    value = in_.read<T>();
  }
  void get(bool& value) {
    const auto byte = in_.read<std::uint8_t>();
    if (byte > 1) in_.fail();
    value = byte == 1;
  }
  template <class Tag, class Rep>
  void get(StrongId<Tag, Rep>& id) {
    id.value = in_.read<Rep>();
  }
  void get(Duration& duration) { duration = Duration(in_.read<Duration::rep>()); }
  void get(Time& time) { time = Time(take<Duration>()); }
  void get(std::string& text) { text = in_.readText(Packer::kMaxText); }
  void get(ContributorSet& set) {
    for (std::uint32_t w = 0; w < ContributorSet::kWords; ++w) {
      set.setWord(w, in_.read<std::uint64_t>());
    }
  }
  void get(RoundShape& shape) { getIfThere(shape, readShape(in_)); }
  void get(ControlBody& body) { getIfThere(body, readBody(in_)); }
  void get(DataHeader& header) {
    if (!take<bool>()) {
      const auto size = in_.read<std::uint32_t>();
      if (parse(in_.readBytes(size), last_) != ParseError::none) in_.fail();
    }
    header = last_;
  }
  template <class T>
  void get(std::optional<T>& value) {
    if (take<bool>()) value = take<T>();
  }
  template <class T>
  void get(std::vector<T>& values) {
    const auto count = in_.read<std::uint32_t>();
    // Grows with what is there, not with what the count says.
    for (std::uint32_t i = 0; i < count && !in_.failed(); ++i) values.push_back(take<T>());
  }
  template <Plain T>
  void get(T& value) {
    std::apply([&](auto&... field) { (get(field), ...); }, fieldsOf(value));
  }

 private:
  template <class T>
  void getIfThere(T& value, std::optional<T> read) {
    if (read) {
      value = std::move(*read);
    } else {
      in_.fail();
    }
  }

  ByteReader in_;
  DataHeader& last_;
};

}  // namespace papilio::fault
