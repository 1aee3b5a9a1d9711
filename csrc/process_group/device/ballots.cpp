#include "process_group/device/ballots.hpp"

#include <algorithm>
#include <future>

#include "core/hash.hpp"
#include "process_group/collectives/fault_policy.hpp"
#include "process_group/device/gpu_support.hpp"

namespace papilio::pg {

fault::Votes Ballots::exchange(fault::HostBallot mine, const Relabel& relabel) {
  if (mismatched()) return {};
  ++gpuCounters().votes;
  fault::Votes votes(terms_.size);
  mine.voted = 1;
  votes[terms_.me.value] = mine;
  // The next rank substitutes for an absent one, which changes no bit of an OR.
  RoundShape shape{
      .op = ReduceOp::bor, .dtype = DType::uint8, .numel = votes.size() * sizeof(mine)};
  // The protocol thus detects a different tensor, and allows time to compile for each new shape.
  // The fingerprint is even, like that of Papilio's gathers.
  shape.fingerprint = hashCombine(schemaOf(terms_.shape, {}, {}).value, ++votes_) << 2 | 4;
  const auto places = std::make_shared<engine::Places>();
  places->relabel = [&](fault::Report& report, std::vector<fault::Report>& further) {
    report.shape.kind = OpKind::allgather;  // readers of the history must not take it for a sum
    report.shape.fingerprint = kInternalFingerprint;
    report.elapsed = Clock::now() - began_;
    if (relabel) relabel(votes, report, further);
  };
  engine::AllreduceRequest request{votes.data(), shape};
  request.places = places;
  if (!run(std::move(request)).error) return votes;
  if (mismatched()) {
    last_.error.mine = describe(terms_.shape);
    last_.error.text = "the ranks compared their calls in a vote before this rank's " +
                       last_.error.mine + ": " + last_.error.text;
  }
  return {};
}

const engine::Completion& Ballots::run(engine::AllreduceRequest request) {
  request.expendable = terms_.expendable;
  std::promise<engine::Completion> ended;
  auto end = ended.get_future();
  terms_.on_issued(group_.submit(
      std::move(request), remaining(),
      [ended = std::move(ended)](const auto& completion) mutable { ended.set_value(completion); }));
  last_ = end.get();  // the engine ends every collective within its timeout
  // A lost slice of a host's sum is made up for by another round.
  failed_ = failed_ || (last_.error && last_.error.kind != fault::ErrorKind::peer_failed);
  return last_;
}

void Ballots::abortIfUnsure() const {
  const auto error = last_.error.kind;
  if (error != fault::ErrorKind::deadline_exceeded && error != fault::ErrorKind::aborted) return;
  group_.abort(
      "a call timed out or was aborted while the ranks confirmed a sum on their GPUs, so this rank "
      "cannot know how the others continued");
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
