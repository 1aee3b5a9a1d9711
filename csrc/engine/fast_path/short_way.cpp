#include "engine/fast_path/short_way.hpp"

#include <stdexcept>
#include <utility>

namespace papilio::engine {

void ShortWay::attempt(Seq seq, Attempt& sum) {
  std::shared_ptr<Huddle> huddle;
  std::uint16_t witness = 0;
  engine_.runHere([&] {
    GroupRuntime* group = engine_.group(id_);
    if (group == nullptr || !group->attempts().idle()) return;
    huddle = group->huddles().admit(seq);
    witness = group->machine().witnessFor(seq);
  });
  if (!huddle) return;
  sum.eligible = false;
  huddle->post(seq, sum.shape, sum.tensor, witness);
  huddle->await();
  if (!huddle->conclude(sum)) {
    // The other ranks continue with the result that this rank could not read.
    if (sum.failure != nullptr)
      engine_.post([why = sum.failure] { throw std::runtime_error(why); });
    return;
  }
  const auto book = [engine = &engine_, id = id_, huddle = std::move(huddle), seq,
                     shape = sum.shape, spare = sum.expendable] {
    if (GroupRuntime* group = engine->group(id))
      group->huddles().onDone(*huddle, seq, shape, spare);
  };
  if (!engine_.runHere(book)) engine_.post(book);
  outcomes_.record(seq, sum);
}

void ShortWay::shorten(Ticket& ticket, AllreduceRequest& request, std::uint64_t by) {
  const auto book = [engine = &engine_, id = id_, bytes = by * elementSize(request.shape.dtype)] {
    if (GroupRuntime* group = engine->group(id)) group->huddles().onBrokenOff(bytes);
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
