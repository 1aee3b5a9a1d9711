#include "replay/story.hpp"

#include "sim/words.hpp"

namespace papilio::replay {

using namespace fault;

namespace {

std::string text(Rank rank) { return std::to_string(rank.value); }
std::string text(Seq seq) { return " seq " + std::to_string(seq.value); }
std::string text(Seq seq, ChunkIndex chunk) {
  return text(seq) + " chunk " + std::to_string(chunk.value);
}
std::string text(const ContributorSet& ranks) { return " {" + listed(ranks) + "}"; }

std::optional<Seq> seqOf(const ControlBody& body) {
  return std::visit(
      [](const auto& message) -> std::optional<Seq> {
        if constexpr (requires { message.seq; }) return message.seq;
        return std::nullopt;
      },
      body);
}

Line control(const std::string& way, Rank peer, const ControlBody& body) {
  return {way + text(peer) + " " + describe(body), seqOf(body), false};
}

struct Done {
  Line operator()(const effect::SendContribution& e) const {
    return {"=> " + text(e.to) + " CONTRIB" + text(e.seq, e.chunk), e.seq, true};
  }
  Line operator()(const effect::SendResult& e) const {
    return {"=> " + text(e.to) + " RESULT" + text(e.seq, e.chunk), e.seq, true};
  }
  Line operator()(const effect::Reduce& e) const {
    return {"reduces" + text(e.seq, e.chunk) + text(e.contributors), e.seq, true};
  }
  Line operator()(const effect::FillLocal& e) const {
    return {"keeps its own value of" + text(e.seq, e.chunk), e.seq, true};
  }
  Line operator()(const effect::SendBlocks& e) const {
    return {"=> " + text(e.to) + " BLOCKS" + text(e.seq) + " phase " + std::to_string(e.phase),
            e.seq, true};
  }
  Line operator()(const effect::SendControl& e) const { return control("-> ", e.to, e.body); }
  Line operator()(const effect::Finish& e) const {
    return {sim::words(e.seq, e.report, e.error), e.seq, false};
  }
  Line operator()(const effect::Notify& e) const {
    return {sim::words(e.event), std::nullopt, false};
  }
  template <class Other>
  Line operator()(const Other&) const {  // what happens to memory
    return {};
  }
};

}  // namespace

Line Story::operator()(Call<&Machine::takeEffects>) const {
  return {"is asked what is to be done", std::nullopt, true};
}
Line Story::operator()(Call<&Machine::enterAllreduce>, Time, Seq seq, const RoundShape& shape,
                       Duration, const HostShare& host) const {
  const std::string whose = host.combined() ? ", combined within its host" : "";
  return {"enters" + text(seq) + " " + describe(shape) + whose, seq, false};
}
Line Story::operator()(Call<&Machine::enterStrict>, Time, Seq seq, const StrictSpec& spec,
                       Duration) const {
  return {"enters" + text(seq) + " " + describe(spec.shape), seq, false};
}
Line Story::operator()(Call<&Machine::onFastPathDone>, Time, Seq seq, const RoundShape& shape,
                       const std::vector<fault::Posted>&) const {
  return {"has done" + text(seq) + " " + describe(shape) + " on the fast path", seq, false};
}
Line Story::operator()(Call<&Machine::begin>, Time, const std::vector<std::uint32_t>&) const {
  return {"begins", std::nullopt, true};
}
Line Story::operator()(Call<&Machine::onAttached>) const {
  return {"can come back with the state of others", std::nullopt, true};
}
Line Story::operator()(Call<&Machine::onBusyLimit>, Time, Duration limit) const {
  return {"waits up to " + milliseconds(limit) + " for a busy rank", std::nullopt, true};
}
Line Story::operator()(Call<&Machine::onExcuse> /*call*/, Time /*now*/, Duration length) const {
  return {"asks to be waited for during " + milliseconds(length), std::nullopt, true};
}
Line Story::operator()(Call<&Machine::onPlan>, Time, Seq from, const LinkPlan& plan) const {
  return {"follows a new plan with chunks of " + std::to_string(plan.chunk_bytes) + " bytes", from};
}
Line Story::operator()(Call<&Machine::onExpendable>, bool yes) const {
  return {yes ? "can do without a stopped rank" : "needs all ranks", std::nullopt, true};
}
Line Story::operator()(Call<&Machine::onViewChange>, Time, const ContributorSet& awaited) const {
  return {awaited.empty() ? "" : "waits for announcements of the next view", std::nullopt, true};
}
Line Story::operator()(Call<&Machine::cancel>, Time, Seq seq, ErrorKind kind,
                       const std::string& why) const {
  return {"gives up" + text(seq) + ": " + name(kind) + ": " + why, seq, false};
}
Line Story::operator()(Call<&Machine::cancelAll>, Time, ErrorKind kind,
                       const std::string& why) const {
  return {std::string("gives everything up: ") + name(kind) + ": " + why, std::nullopt, false};
}
Line Story::operator()(Call<&Machine::ban>, Time, Rank rank, std::optional<Duration>,
                       const std::string& why) const {
  return {"bans rank " + text(rank) + ": " + why, std::nullopt, false};
}
Line Story::operator()(Call<&Machine::unban>, Time, Rank rank) const {
  return {"ends the ban of rank " + text(rank), std::nullopt, false};
}
Line Story::operator()(Call<&Machine::expel>, Time, Rank rank) const {
  return {"evicts rank " + text(rank), std::nullopt, false};
}
Line Story::operator()(Call<&Machine::judge>, Time, Rank from, const DataHeader& header) const {
  return {"<= " + text(from) + " " + sim::words(header), header.seq, true};
}
Line Story::operator()(Call<&Machine::onAccepted>, Time, Rank from, const DataHeader& header,
                       bool intact) const {
  if (intact) return {};
  return {"sees damage in a message of " + text(from), header.seq, false};
}
Line Story::operator()(Call<&Machine::onReduced>, Time, Seq seq, SchemaHash, ChunkIndex chunk,
                       const ContributorSet& actual) const {
  return {"has reduced" + text(seq, chunk) + text(actual), seq, true};
}
Line Story::operator()(Call<&Machine::onDamaged>, Time, Seq seq, SchemaHash, ChunkIndex chunk,
                       const ContributorSet& from) const {
  return {"sees damage in what it kept of" + text(from) + text(seq, chunk), seq, false};
}
Line Story::operator()(Call<&Machine::onBlocksPosted>, Time, Rank to, Seq seq,
                       std::uint16_t phase) const {
  return {"has sent its blocks to " + text(to) + text(seq) + " phase " + std::to_string(phase), seq,
          true};
}
Line Story::operator()(Call<&Machine::control>, Time, Rank from, const ControlBody& body) const {
  return control("<- ", from, body);
}
Line Story::operator()(Call<&Machine::onPeerUp>, Time, Rank rank, Incarnation) const {
  return {"meets rank " + text(rank), std::nullopt, false};
}
Line Story::operator()(Call<&Machine::onPeerGone>, Time, Rank rank, Reason reason,
                       const std::string& evidence) const {
  return {"hears that rank " + text(rank) + " is gone (" + name(reason) + "): " + evidence,
          std::nullopt, false};
}
Line Story::operator()(Call<&Machine::onPaused>, Time, Duration gap) const {
  return {"was away for " + milliseconds(gap), std::nullopt, false};
}
Line Story::operator()(Call<&Machine::onHeard>, Time, Rank from) const {
  return {"hears from rank " + text(from), std::nullopt, true};
}
Line Story::operator()(Call<&Machine::tick>, Time) const {
  return {"looks at its deadlines", std::nullopt, true};
}

Line lineOf(const Effect& effect) { return std::visit(Done{}, effect); }

}  // namespace papilio::replay
