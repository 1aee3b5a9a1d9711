#include "process_group/device/ballots.hpp"

#include <algorithm>
#include <future>

#include "core/hash.hpp"
#include "process_group/collectives/fault_policy.hpp"

namespace papilio::pg {

Ballots::Cast Ballots::exchange(fault::HostBallot mine, const Relabel& relabel) {
  if (mismatched()) return {};
  mine.rank = terms_.me;
  RoundShape shape{.kind = OpKind::allgather, .dtype = DType::uint8, .numel = sizeof(mine)};
  // The protocol thus detects a different tensor, and allows time to compile for each new shape.
  // The fingerprint is even, like that of Papilio's other gathers.
  shape.fingerprint = hashCombine(schemaOf(terms_.shape, {}, {}).value, ++votes_) << 2 | 4;
  Cast slots(terms_.size);
  Cast cast;
  const auto places = std::make_shared<engine::Places>();
  places->own = reinterpret_cast<const std::byte*>(&mine);
  for (auto& slot : slots) places->all.push_back(reinterpret_cast<std::byte*>(&slot));
  places->relabel = [&](fault::Report& report) {
    for (std::uint32_t r = 0; r < terms_.size; ++r) {
      // The slot of an absent rank holds its substitute's ballot.
      if (slots[r].rank == Rank{r}) cast.push_back(slots[r]);
    }
    report.shape.fingerprint = kInternalFingerprint;
    report.elapsed = Clock::now() - began_;
    if (relabel) relabel(cast, report);
  };
  engine::AllreduceRequest request{nullptr, shape};
  request.places = places;
  if (!run(std::move(request)).error) return cast;
  if (mismatched()) {
    last_.error.mine = describe(terms_.shape);
    last_.error.text = "the ranks compared their calls in an all-gather before this rank's " +
                       last_.error.mine + ": " + last_.error.text;
  }
  return {};
}

const engine::Completion& Ballots::run(engine::AllreduceRequest request) {
  request.expendable = terms_.expendable;
  const auto ended = std::make_shared<std::promise<engine::Completion>>();
  auto end = ended->get_future();
  terms_.on_issued(group_.submit(std::move(request), remaining(), [ended](const auto& completion) {
    ended->set_value(completion);
  }));
  last_ = end.get();  // the engine ends every collective within its timeout
  // A lost slice of a host's sum is made up for by another round.
  failed_ = failed_ || (last_.error && last_.error.kind != fault::ErrorKind::peer_failed);
  return last_;
}

bool Ballots::mismatched() const {
  return last_.error.kind == fault::ErrorKind::schema_mismatch ||
         last_.error.reason == Reason::schema;
}

Duration Ballots::remaining() const {
  const Duration left = failed_ ? Duration{} : terms_.timeout - (Clock::now() - began_);
  return std::max<Duration>(left, std::chrono::milliseconds(1));
}

}  // namespace papilio::pg
