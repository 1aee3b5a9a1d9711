#include "process_group/collectives/monitored_barrier.hpp"

#include <limits>

#include "process_group/collectives/byte_messages.hpp"

namespace papilio::pg {

namespace {

using std::chrono::milliseconds;
using Clock = std::chrono::steady_clock;

constexpr std::byte kPassed{1};
constexpr std::byte kFailed{2};
// What others wait for rank 0's answer beyond their own limit: it names the culprit. And what rank
// 0, whose process may end because of the error, waits for them to take it.
constexpr milliseconds kAnswerTime{500};
constexpr milliseconds kSlack{1000};  // for the engine to notice a deadline by itself

// Tags below zero are ours; two per barrier.
std::int32_t tagOf(std::uint32_t number, bool answer) {
  const auto offset = static_cast<std::int32_t>((number & 0x1fffffffU) * 2 + (answer ? 1 : 0));
  return std::numeric_limits<std::int32_t>::min() + offset;
}

std::string listed(const ContributorSet& ranks) {
  std::string out;
  std::size_t count = 0;
  ranks.forEach([&](Rank rank) { out += (count++ == 0 ? "" : ", ") + std::to_string(rank.value); });
  return (count == 1 ? "Rank " : "Ranks ") + out;
}

}  // namespace

void MonitoredBarrier::fail(fault::RoundError error, std::string text) const {
  if (error.kind == fault::ErrorKind::aborted) {  // here: nobody else is to blame
    error.ranks = {};
    text = "monitoredBarrier was given up";
  }
  error.text = text + (error.text.empty() ? "" : ": " + error.text);
  std::rethrow_exception(makeException(context, Seq{number}, error));
}

void MonitoredBarrier::run() const {
  const std::string me = "Rank " + std::to_string(context.rank.value);
  if (limit.count() <= 0) {
    fault::RoundError error;
    error.kind = fault::ErrorKind::deadline_exceeded;
    fail(error, me + " timed out in monitoredBarrier after 0 ms");
  }
  if (context.size == 1) return;
  if (context.rank.value == 0) {
    lead();
  } else {
    follow();
  }
}

void MonitoredBarrier::lead() const {
  const auto until = Clock::now() + limit + kSlack;
  ByteMessages reports(group, context.size);
  for (std::uint32_t r = 1; r < context.size; ++r) {
    reports.receive(r, Rank{r}, tagOf(number, false), limit);
  }
  fault::RoundError error;
  for (std::uint32_t r = 1; r < context.size; ++r) {
    auto theirs = reports.wait(r, until);
    if (!theirs) continue;
    if (!error) error = theirs;
    error.ranks.insert(Rank{r});
    if (!wait_all_ranks) break;
  }
  // An error is told to all, also to those that are yet to come: each would wait for its own limit.
  ByteMessages answers(group, context.size);
  for (std::uint32_t r = 1; r < context.size; ++r) {
    answers.send(r, Rank{r}, tagOf(number, true), error ? kFailed : kPassed, limit);
  }
  for (std::uint32_t r = 1; r < context.size && !error; ++r) {
    error = answers.wait(r, Clock::now() + limit + kSlack);
    if (error) error.ranks.insert(Rank{r});
  }
  if (!error) return;
  const auto soon = Clock::now() + kAnswerTime;
  for (std::uint32_t r = 1; r < context.size; ++r) answers.wait(r, soon);
  answers.leaveToEngine();
  fail(error, listed(error.ranks) + " failed to pass monitoredBarrier in " +
                  std::to_string(limit.count()) + " ms");
}

void MonitoredBarrier::follow() const {
  ByteMessages messages(group, 2);
  messages.receive(0, Rank{0}, tagOf(number, true), limit + kAnswerTime);
  messages.send(1, Rank{0}, tagOf(number, false), kPassed, limit + kAnswerTime);
  auto error = messages.wait(0, Clock::now() + limit + kAnswerTime + kSlack);
  if (!error && messages.value(0) == kPassed) return;
  if (!error) {
    error.kind = fault::ErrorKind::deadline_exceeded;
    error.text = "other ranks are missing; the error on rank 0 names them";
  }
  error.ranks.insert(Rank{0});
  fail(error, "Rank " + std::to_string(context.rank.value) +
                  " successfully reached monitoredBarrier, but received errors while waiting for "
                  "send/recv from rank 0");
}

}  // namespace papilio::pg
