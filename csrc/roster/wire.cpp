#include "roster/wire.hpp"

#include <type_traits>

#include "core/bytes.hpp"
#include "core/shape_wire.hpp"

namespace papilio::roster {

namespace {

// One function says which fields a message has, for writing and for reading.
template <class Fields>
void each(Fields& f, auto& m) {
  using Message = std::remove_cvref_t<decltype(m)>;
  if constexpr (std::is_same_v<Message, Again>) f(m.seq, m.part, m.shape);
  if constexpr (std::is_same_v<Message, Quit>) f(m.seq);
  if constexpr (std::is_same_v<Message, Appeal>) f(m.deaf);
  if constexpr (std::is_same_v<Message, Ask>) f(m.about, m.owing, m.silent, m.missing);
  if constexpr (std::is_same_v<Message, Status>) {
    f(m.in, m.entered, m.stuck, m.waited, m.starts, m.about, m.shape, m.words, m.results, m.slow,
      m.quiet, m.damaged, m.hears, m.lost, m.ended);
  }
  if constexpr (std::is_same_v<Message, Out>) f(m.ranks, m.why, m.instead, m.against);
}

struct Writer {
  ByteWriter out;

  template <class... T>
  void operator()(const T&... fields) {
    (put(fields), ...);
  }
  void put(const ContributorSet& set) {
    for (const auto word : set.words()) out.write(word);
  }
  void put(Seq seq) { out.write(seq.value); }
  void put(ChunkIndex part) { out.write(part.value); }
  void put(Duration duration) { out.write(duration.count()); }
  void put(bool value) { out.write(static_cast<std::uint8_t>(value)); }
  void put(Reason why) { out.write(static_cast<std::uint8_t>(why)); }
  void put(const RoundShape& shape) { writeShape(out, shape); }
  void put(const std::optional<RoundShape>& shape) {
    put(shape.has_value());
    if (shape) put(*shape);
  }
};

struct Reader {
  ByteReader in;

  template <class... T>
  void operator()(T&... fields) {
    (get(fields), ...);
  }
  void get(ContributorSet& set) {
    for (std::uint32_t w = 0; w < ContributorSet::kWords; ++w) {
      set.setWord(w, in.read<std::uint64_t>());
    }
  }
  void get(Seq& seq) { seq.value = in.read<std::uint64_t>(); }
  void get(ChunkIndex& part) { part.value = in.read<std::uint32_t>(); }
  void get(Duration& duration) { duration = Duration(in.read<Duration::rep>()); }
  void get(bool& value) {
    const auto byte = in.read<std::uint8_t>();
    if (byte > 1) in.fail();
    value = byte == 1;
  }
  void get(Reason& why) {
    const auto byte = in.read<std::uint8_t>();
    if (byte > fault::kReasonLast) in.fail();
    why = static_cast<Reason>(byte);
  }
  void get(RoundShape& shape) {
    if (const auto read = readShape(in)) {
      shape = *read;
    } else {
      in.fail();
    }
  }
  void get(std::optional<RoundShape>& shape) {
    bool there = false;
    get(there);
    if (there) get(shape.emplace());
  }
};

template <std::size_t Index = 0>
std::optional<Control> read(std::size_t index, Reader& reader) {
  if constexpr (Index < std::variant_size_v<Control>) {
    if (index != Index) return read<Index + 1>(index, reader);
    std::variant_alternative_t<Index, Control> message;
    each(reader, message);
    if (reader.in.exhausted()) return message;
  }
  return std::nullopt;
}

}  // namespace

msg::OfRoster encode(const Control& message) {
  Writer writer;
  writer.out.write(static_cast<std::uint8_t>(message.index()));
  std::visit([&](const auto& m) { each(writer, m); }, message);
  return {writer.out.take()};
}

std::optional<Control> parse(std::span<const std::byte> bytes) {
  Reader reader{ByteReader(bytes)};
  return read(reader.in.read<std::uint8_t>(), reader);
}

}  // namespace papilio::roster
