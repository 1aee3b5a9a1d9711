#include "engine/fast_path/blocking_fast_path.hpp"

#include <stdexcept>
#include <utility>

namespace papilio::engine {

void BlockingFastPath::attempt(Seq seq, Attempt& sum) {
  std::shared_ptr<FastPath> fast_path;
  std::uint16_t result_digest = 0;
  engine_.runHere([&] {
    GroupRuntime* group = engine_.group(id_);
    if (group == nullptr || !group->attempts().idle()) return;
    fast_path = group->fastPathControl().admit(seq);
    result_digest = group->machine().resultDigestFor(seq);
  });
  if (!fast_path) return;
  sum.eligible = false;
  fast_path->post(seq, sum.shape, sum.tensor, result_digest);
  fast_path->await();
  if (!fast_path->conclude(sum)) {
    // The other ranks continue with the result that this rank could not read.
    if (sum.failure != nullptr)
      engine_.post([why = sum.failure] { throw std::runtime_error(why); });
    return;
  }
  const auto book = [engine = &engine_, id = id_, fast_path = std::move(fast_path), seq,
                     shape = sum.shape, spare = sum.expendable] {
    if (GroupRuntime* group = engine->group(id))
      group->fastPathControl().onDone(*fast_path, seq, shape, spare);
  };
  if (!engine_.runHere(book)) engine_.post(book);
  outcomes_.record(seq, sum);
}

void BlockingFastPath::shorten(Ticket& ticket, AllreduceRequest& request, std::uint64_t by) {
  const auto book = [engine = &engine_, id = id_, bytes = by * elementSize(request.shape.dtype)] {
    if (GroupRuntime* group = engine->group(id)) group->fastPathControl().onBrokenOff(bytes);
  };
  engine_.post(book, false);
  outcomes_.shorten(ticket, request, by,
                    [engine = &engine_, id = id_](Seq seq, std::uint64_t bytes) {
                      engine->post([=] {
                        if (GroupRuntime* group = engine->group(id))
                          group->collectives().onFallback(seq, bytes);
                      });
                    });
}

}  // namespace papilio::engine
