#include "core/control_message.hpp"

#include <algorithm>
#include <concepts>

#include "core/shape_wire.hpp"

namespace papilio {
namespace {

// One function says which fields a message has, for writing and for reading.
void eachField(auto&& f, auto& m) {
  using Message = std::remove_cvref_t<decltype(m)>;
  if constexpr (std::same_as<Message, msg::Join>) f(m.rank, m.size);
  if constexpr (std::same_as<Message, msg::Leave>) f(m.rank, m.for_next_view, m.behind);
  if constexpr (std::same_as<Message, msg::Enter>) f(m.seq, m.shape, m.members);
  if constexpr (std::same_as<Message, msg::Offer>) f(m.id, m.tag, m.bytes, m.blocks);
  if constexpr (std::same_as<Message, msg::Want>) f(m.seq, m.chunk, m.shape, m.direct);
  if constexpr (std::same_as<Message, msg::Quit>) f(m.seq, m.why, m.culprits, m.by_receiver);
  if constexpr (std::same_as<Message, msg::Ask>) f(m.about, m.owing, m.silent, m.missing);
  if constexpr (std::same_as<Message, msg::Status>) {
    f(m.in, m.entered, m.stuck, m.waited, m.starts, m.about, m.shape, m.contributions, m.results,
      m.slow, m.quiet, m.damaged, m.hears, m.lost, m.ended, m.told, m.declines, m.patient,
      m.excused);
  }
  if constexpr (std::same_as<Message, msg::Out>) f(m.ranks, m.why, m.instead, m.against);
  if constexpr (std::same_as<Message, msg::Next>) f(m.coordinator, m.reached, m.view);
  if constexpr (std::same_as<Message, msg::FastPathMemory>) f(m.handle);
}

struct FieldWriter {
  ByteWriter& out;

  void operator()(const auto&... fields) { (put(fields), ...); }
  void put(std::integral auto number) { out.write(number); }
  template <class Tag, class Rep>
  void put(StrongId<Tag, Rep> id) {
    put(id.value);
  }
  void put(const ContributorSet& set) {
    for (const auto word : set.words()) put(word);
  }
  void put(Duration duration) { put(duration.count()); }
  void put(Reason why) { put(static_cast<std::uint8_t>(why)); }
  void put(const RoundShape& shape) { writeShape(out, shape); }
  void put(const NextView& view) { writeView(out, view); }
  template <class T>
  void put(const std::optional<T>& value) {
    put(value.has_value());
    if (value) put(*value);
  }
};

struct FieldReader {
  ByteReader& in;

  void operator()(auto&... fields) { (get(fields), ...); }
  template <class T>
  T below(std::size_t limit) {
    const auto number = in.read<T>();
    if (number >= limit) in.fail();
    return number;
  }
  template <std::integral T>
  void get(T& number) {
    number = in.read<T>();
  }
  template <class Tag, class Rep>
  void get(StrongId<Tag, Rep>& id) {
    get(id.value);
  }
  void get(Rank& rank) { rank.value = below<std::uint32_t>(kMaxRanks); }
  void get(bool& value) { value = below<std::uint8_t>(2) == 1; }
  void get(Reason& why) { why = static_cast<Reason>(below<std::uint8_t>(kReasonNames.size())); }
  void get(ContributorSet& set) {
    for (std::uint32_t w = 0; w < ContributorSet::kWords; ++w) {
      set.setWord(w, in.read<std::uint64_t>());
    }
  }
  void get(Duration& duration) { duration = Duration(in.read<Duration::rep>()); }
  void get(RoundShape& shape) {
    const auto read = readShape(in);
    if (!read) return in.fail();
    shape = *read;
  }
  void get(NextView& view) { view = readView(in); }
  template <class T>
  void get(std::optional<T>& value) {
    if (below<std::uint8_t>(2) == 1) get(value.emplace());
  }
};

struct RankChecker {
  ContributorSet all;
  bool fit = true;

  void operator()(const auto&... fields) { fit = (fits(fields) && ...); }
  static bool fits(const auto&) { return true; }
  bool fits(Rank rank) const { return all.contains(rank); }
  bool fits(const ContributorSet& set) const { return (set - all).empty(); }
  bool fits(const RoundShape& shape) const { return fits(Rank{shape.root}); }
  bool fits(const std::optional<RoundShape>& shape) const { return !shape || fits(*shape); }
  bool fits(const std::optional<NextView>& view) const {
    const auto has_slot = [&](const Joiner& joiner) { return fits(joiner.rank); };
    return !view || (fits(view->members) && std::ranges::all_of(view->joiners, has_slot));
  }
};

// The coordinator computes with multiples of this.
constexpr Duration kLongestWait = Duration::max() / 8;

bool legal(const auto&) { return true; }
bool legal(const msg::Status& m) { return -kLongestWait <= m.waited && m.waited <= kLongestWait; }
bool legal(const msg::Join& m) { return m.size <= kMaxRanks && m.rank.value < m.size; }

template <std::size_t Index = 0>
std::optional<ControlBody> readTagged(std::size_t tag, ByteReader& reader) {
  if constexpr (Index < std::variant_size_v<ControlBody>) {
    if (tag != Index + 1) return readTagged<Index + 1>(tag, reader);
    std::variant_alternative_t<Index, ControlBody> message;
    eachField(FieldReader{reader}, message);
    if (!reader.failed() && legal(message)) return message;
  }
  return std::nullopt;
}

}  // namespace

std::optional<ControlBody> readBody(ByteReader& reader) {
  return readTagged(reader.read<std::uint8_t>(), reader);
}

void writeBody(ByteWriter& writer, const ControlBody& body) {
  writer.write(static_cast<std::uint8_t>(body.index() + 1));
  std::visit([&](const auto& m) { eachField(FieldWriter{writer}, m); }, body);
}

bool fitsGroup(const ControlBody& body, std::uint32_t size) {
  RankChecker checker{ContributorSet::firstN(size)};
  std::visit([&](const auto& m) { eachField(checker, m); }, body);
  return checker.fit;
}

std::vector<std::byte> encode(const ControlMessage& message) {
  ByteWriter writer;
  writer.write(message.group.value);
  writeBody(writer, message.body);
  return writer.take();
}

std::optional<ControlMessage> parseControl(std::span<const std::byte> bytes) {
  if (bytes.size() > kMaxControlBytes) return std::nullopt;
  ByteReader reader(bytes);
  const GroupId group{reader.read<std::uint32_t>()};
  auto body = readBody(reader);
  if (!body || !reader.exhausted()) return std::nullopt;
  return ControlMessage{group, std::move(*body)};
}

namespace {

std::string text(Seq seq) { return " seq " + std::to_string(seq.value); }
std::string text(const char* label, const ContributorSet& set) {
  std::string out;
  set.forEach([&](Rank rank) { out += (out.empty() ? "" : ",") + std::to_string(rank.value); });
  return out.empty() ? out : label + (" {" + out + "}");
}

struct Describe {
  std::string operator()(const msg::Join& m) const {
    return "JOIN rank " + std::to_string(m.rank.value) + "/" + std::to_string(m.size);
  }
  std::string operator()(const msg::Leave& m) const {
    return m.for_next_view ? "LEAVE for the next view" : "LEAVE";
  }
  std::string operator()(const msg::Enter& m) const {
    return "ENTER" + text(m.seq) + " " + describe(m.shape) + text(" members", m.members);
  }
  std::string operator()(const msg::Offer& m) const {
    return "OFFER" + text(m.id) + " tag " + std::to_string(m.tag) + ", " + std::to_string(m.bytes) +
           " bytes";
  }
  std::string operator()(const msg::Want& m) const {
    return "WANT" + text(m.seq) + " chunk " + std::to_string(m.chunk.value);
  }
  std::string operator()(const msg::Quit& m) const {
    return "QUIT" + text(m.seq) + text(" because of", m.culprits);
  }
  std::string operator()(const msg::Ask& m) const { return "ASK about" + text(m.about); }
  std::string operator()(const msg::Status& m) const {
    if (m.declines) return "STATUS follows a lower coordinator";
    return "STATUS has entered" + text(m.entered) +
           (m.stuck == Seq{} ? ""
                             : ", waits in" + text(m.stuck) + " for " + milliseconds(m.waited)) +
           text(" contributions of", m.contributions) + text(" results of", m.results) +
           text(" slow", m.slow) + text(" quiet", m.quiet) + text(" lost", m.lost) +
           text(" ended", m.ended) + text(", unasked by", m.told);
  }
  std::string operator()(const msg::Out& m) const {
    return "OUT" + text("", m.ranks) + " (" + name(m.why) + ")";
  }
  std::string operator()(const msg::Next& m) const {
    if (m.view) return "NEXT view " + describe(*m.view);
    return "NEXT by rank " + std::to_string(m.coordinator.value) + ", after step " +
           std::to_string(m.reached);
  }
  std::string operator()(const msg::FastPathMemory&) const { return "FAST_PATH"; }
};

}  // namespace

std::string describe(const ControlBody& body) { return std::visit(Describe{}, body); }

}  // namespace papilio
