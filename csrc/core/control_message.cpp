#include "core/control_message.hpp"

#include "core/shape_wire.hpp"

namespace papilio {
namespace {

// One byte in front of the fields, in the order of the variant.
enum class Tag : std::uint8_t {
  join = 1,
  leave,
  enter,
  strict_failed,
  offer,
  accept,
  withdraw,
  ballot,
  release,
  of_roster,
};

void put(ByteWriter& w, Rank rank) { w.write(rank.value); }
void put(ByteWriter& w, Seq seq) { w.write(seq.value); }
void put(ByteWriter& w, const ContributorSet& set) {
  for (const auto word : set.words()) w.write(word);
}
void put(ByteWriter& w, const RoundShape& shape) { writeShape(w, shape); }

void write(ByteWriter& w, const msg::Join& m) {
  put(w, m.rank);
  w.write(m.size);
}
void write(ByteWriter& w, const msg::Leave& m) {
  w.write(static_cast<std::uint8_t>(m.for_next_view));
  w.write(m.behind);
}
void write(ByteWriter&, const msg::Release&) {}
void write(ByteWriter& w, const msg::Enter& m) {
  put(w, m.seq);
  put(w, m.members);
  put(w, m.shape);
}
void write(ByteWriter& w, const msg::StrictFailed& m) {
  put(w, m.seq);
  put(w, m.culprits);
  w.write(m.reason);
}
void write(ByteWriter& w, const msg::Offer& m) {
  put(w, m.id);
  w.write(m.tag);
  w.write(m.bytes);
  w.write(m.blocks);
}
void write(ByteWriter& w, const msg::Accept& m) { put(w, m.id); }
void write(ByteWriter& w, const msg::Withdraw& m) {
  put(w, m.id);
  w.write(static_cast<std::uint8_t>(m.by_receiver));
  w.write(m.reason);
}

void write(ByteWriter& w, const msg::OfRoster& m) {
  w.write(static_cast<std::uint16_t>(m.bytes.size()));
  w.writeBytes(m.bytes);
}

void write(ByteWriter& w, const msg::Ballot& m) {
  w.write(static_cast<std::uint8_t>(m.stage));
  w.write(m.number);
  w.write(m.step);
  w.write(m.accepted);
  w.write(static_cast<std::uint8_t>(m.next.has_value()));
  if (m.next) writeView(w, *m.next);
}

Rank getRank(ByteReader& r) { return Rank{r.read<std::uint32_t>()}; }
Seq getSeq(ByteReader& r) { return Seq{r.read<std::uint64_t>()}; }
ContributorSet getSet(ByteReader& r) {
  ContributorSet out;
  for (std::uint32_t w = 0; w < ContributorSet::kWords; ++w)
    out.setWord(w, r.read<std::uint64_t>());
  return out;
}

using Body = std::optional<ControlBody>;

Body readJoin(ByteReader& r) {
  msg::Join m;
  m.rank = getRank(r);
  m.size = r.read<std::uint32_t>();
  if (m.size == 0 || m.size > kMaxRanks || m.rank.value >= m.size) return std::nullopt;
  return m;
}
Body readLeave(ByteReader& r) {
  const auto for_next_view = r.read<std::uint8_t>();
  if (for_next_view > 1) return std::nullopt;
  return msg::Leave{for_next_view == 1, r.read<std::uint64_t>()};
}
Body readEnter(ByteReader& r) {
  msg::Enter m;
  m.seq = getSeq(r);
  m.members = getSet(r);
  const auto shape = readShape(r);
  if (!shape) return std::nullopt;
  m.shape = *shape;
  return m;
}
Body readStrictFailed(ByteReader& r) {
  msg::StrictFailed m;
  m.seq = getSeq(r);
  m.culprits = getSet(r);
  m.reason = r.read<std::uint8_t>();
  return m;
}
Body readOffer(ByteReader& r) {
  msg::Offer m;
  m.id = getSeq(r);
  m.tag = r.read<std::int32_t>();
  m.bytes = r.read<std::uint64_t>();
  m.blocks = r.read<std::uint32_t>();
  return m;
}
Body readWithdraw(ByteReader& r) {
  msg::Withdraw m;
  m.id = getSeq(r);
  const auto by_receiver = r.read<std::uint8_t>();
  m.reason = r.read<std::uint8_t>();
  if (by_receiver > 1) return std::nullopt;
  m.by_receiver = by_receiver == 1;
  return m;
}

Body readOfRoster(ByteReader& r) {
  const auto size = r.read<std::uint16_t>();
  const auto bytes = r.readBytes(size);
  return msg::OfRoster{{bytes.begin(), bytes.end()}};
}

Body readBallot(ByteReader& r) {
  msg::Ballot m;
  const auto stage = r.read<std::uint8_t>();
  if (stage < 1 || stage > kBallotStageLast) return std::nullopt;
  m.stage = static_cast<BallotStage>(stage);
  m.number = r.read<std::uint64_t>();
  m.step = r.read<std::uint64_t>();
  m.accepted = r.read<std::uint64_t>();
  const auto has_next = r.read<std::uint8_t>();
  if (has_next > 1) return std::nullopt;
  if (has_next == 1) m.next = readView(r);
  const bool carries = m.stage == BallotStage::propose || m.stage == BallotStage::decide;
  const bool may_carry = carries || (m.stage == BallotStage::promise && m.accepted != 0);
  if (m.number == 0 || (carries && !m.next) || (m.next && !may_carry)) return std::nullopt;
  return m;
}

}  // namespace

Body readBody(ByteReader& r) {
  switch (static_cast<Tag>(r.read<std::uint8_t>())) {
    case Tag::join: return readJoin(r);
    case Tag::leave: return readLeave(r);
    case Tag::enter: return readEnter(r);
    case Tag::strict_failed: return readStrictFailed(r);
    case Tag::offer: return readOffer(r);
    case Tag::accept: return msg::Accept{getSeq(r)};
    case Tag::withdraw: return readWithdraw(r);
    case Tag::ballot: return readBallot(r);
    case Tag::release: return msg::Release{};
    case Tag::of_roster: return readOfRoster(r);
  }
  return std::nullopt;
}

void writeBody(ByteWriter& writer, const ControlBody& body) {
  writer.write(static_cast<std::uint8_t>(body.index() + 1));  // Tag, in variant order
  std::visit([&](const auto& m) { write(writer, m); }, body);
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
  ControlMessage out;
  out.group = GroupId{reader.read<std::uint32_t>()};
  auto body = readBody(reader);
  if (!body || !reader.exhausted()) return std::nullopt;
  out.body = std::move(*body);
  return out;
}

namespace {

std::string text(Seq seq) { return " seq " + std::to_string(seq.value); }
std::string text(const ContributorSet& set) {
  std::string out = " {";
  set.forEach([&](Rank rank) {
    if (out.size() > 2) out += ",";
    out += std::to_string(rank.value);
  });
  return out + "}";
}

std::string message(Seq id) { return " message " + std::to_string(id.value); }

struct Describe {
  std::string operator()(const msg::Offer& m) const {
    return "OFFER" + message(m.id) + " tag " + std::to_string(m.tag) + ", " +
           std::to_string(m.bytes) + " bytes";
  }
  std::string operator()(const msg::Accept& m) const { return "ACCEPT" + message(m.id); }
  std::string operator()(const msg::Withdraw& m) const {
    return "WITHDRAW" + message(m.id) + (m.by_receiver ? " by its receiver" : "");
  }
  std::string operator()(const msg::Join& m) const {
    return "JOIN rank " + std::to_string(m.rank.value) + "/" + std::to_string(m.size);
  }
  std::string operator()(const msg::Leave& m) const {
    return m.for_next_view ? "LEAVE for the next view" : "LEAVE";
  }
  std::string operator()(const msg::Release&) const { return "RELEASE"; }
  std::string operator()(const msg::OfRoster& m) const {
    return "ROSTER " + std::to_string(m.bytes.size()) + " bytes";
  }
  std::string operator()(const msg::Enter& m) const {
    return "ENTER" + text(m.seq) + " " + describe(m.shape) + " members" + text(m.members);
  }
  std::string operator()(const msg::StrictFailed& m) const {
    return "STRICT_FAILED" + text(m.seq) + " culprits" + text(m.culprits);
  }
  std::string operator()(const msg::Ballot& m) const {
    static constexpr const char* kStages[] = {"?",       "PREPARE", "PROMISE", "REFUSE",
                                              "PROPOSE", "ACCEPT",  "DECIDE"};
    return kStages[static_cast<std::uint8_t>(m.stage)] + (" ballot " + std::to_string(m.number)) +
           (m.next ? " view " + describe(*m.next) : "");
  }
};

}  // namespace

std::string describe(const ControlBody& body) { return std::visit(Describe{}, body); }

}  // namespace papilio
