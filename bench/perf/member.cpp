#include "perf/member.hpp"

#include <sched.h>
#include <unistd.h>

#include <algorithm>
#include <chrono>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <exception>
#include <memory>
#include <span>
#include <sstream>
#include <stdexcept>
#include <thread>
#include <vector>

#include "engine/engine.hpp"
#include "engine/kernels/kernels.hpp"
#include "process_group/lanes.hpp"

namespace papilio::perf {

namespace {

using Clock = std::chrono::steady_clock;
constexpr std::chrono::seconds kPatience{30};

std::shared_ptr<engine::Group> join(engine::Engine& engine, const Place& place) {
  send(place.pipe, engine.localRecord());
  engine::GroupConfig config;
  config.name = "perf";
  config.id = GroupId{1};
  config.rank = Rank{place.rank};
  config.size = place.size;
  config.options.payload_checksum = place.checked;
  config.options.near = true;
  for (std::uint32_t r = 0; r < place.size; ++r) config.records.push_back(receive(place.pipe));
  auto group = engine.createGroup(std::move(config));
  for (const auto& [rank, why] : group->waitReady(kPatience)) {
    throw std::runtime_error("it does not reach rank " + std::to_string(rank.value) + ": " + why);
  }
  return group;
}

// Waits for all ranks without a pause, so that they begin together.
void meet(const Place& place, void (*pause)() = [] { sched_yield(); }) {
  const std::uint32_t end = (place.board->arrived++ / place.size + 1) * place.size;
  const auto limit = Clock::now() + kPatience;
  while (static_cast<std::int32_t>(place.board->arrived.load() - end) < 0) {
    if (Clock::now() > limit) throw std::runtime_error("the others do not come");
    pause();
  }
}

// The same after a round: who is done leaves the processors to the others.
void rest(const Place& place) {
  meet(place, [] { std::this_thread::sleep_for(std::chrono::microseconds(50)); });
}

// Floats that begin where torch lets a large tensor begin: 64 bytes behind a page.
class Tensor {
 public:
  Tensor(std::uint64_t numel, float value)
      : memory_(static_cast<std::byte*>(std::aligned_alloc(kPage, sizeFor(numel))), std::free),
        values_(reinterpret_cast<float*>(memory_.get() + kOffset), numel) {
    if (!memory_) throw std::bad_alloc();
    std::fill(values_.begin(), values_.end(), value);
  }
  std::span<float> values() const { return values_; }
  std::byte* bytes() const { return memory_.get() + kOffset; }

 private:
  static constexpr std::size_t kPage = 4096, kOffset = 64;
  static std::size_t sizeFor(std::uint64_t numel) {
    return (kOffset + numel * sizeof(float) + kPage - 1) / kPage * kPage;
  }
  std::unique_ptr<std::byte, decltype(&std::free)> memory_;
  std::span<float> values_;
};

Span once(engine::Group& group, const Tensor& tensor) {
  engine::AllreduceRequest request;
  request.data = tensor.bytes();
  request.shape.numel = tensor.values().size();
  request.awaited = true;
  std::atomic<bool> ended{false};
  bool complete = false;
  const auto begin = Clock::now();
  group.submit(std::move(request), std::nullopt, [&](const engine::Completion& done) {
    complete = !done.error && done.report.outcome == fault::Outcome::complete;
    ended = true;
  });
  while (!ended) group.drive([&] { return ended.load(); }, kPatience);
  const Span out{begin, Clock::now()};
  if (!complete) throw std::runtime_error("a round was not complete");
  return out;
}

void requireAll(const Tensor& tensor, float sum) {
  for (const float value : tensor.values()) {
    if (value != sum) throw std::runtime_error("a sum is wrong");
  }
}

void allreduce(engine::Group& group, const Place& place, std::uint64_t numel,
               std::uint32_t rounds) {
  const Tensor tensor(numel, 0);
  const auto data = tensor.values();
  for (std::uint32_t k = 0; k < rounds; ++k) {
    // Sums of small integers are exact, and each round has others.
    const float mine = static_cast<float>(place.rank + k);
    std::fill(data.begin(), data.end(), mine);
    meet(place);
    place.board->spans[place.rank][k] = once(group, tensor);
    rest(place);
    const float sum = static_cast<float>(place.size * k + place.size * (place.size - 1) / 2);
    requireAll(tensor, sum);
  }
}

// What the processors and their memory allow: `act` at the same time in all ranks.
template <class Act>
void together(const Place& place, std::uint32_t rounds, Act act) {
  for (std::uint32_t k = 0; k < rounds; ++k) {
    meet(place);
    const auto begin = Clock::now();
    act();
    place.board->spans[place.rank][k] = {begin, Clock::now()};
    rest(place);
  }
}

void backToBack(engine::Group& group, const Place& place, std::uint64_t numel,
                std::uint32_t turns) {
  std::vector<Tensor> tensors;
  for (std::uint32_t k = 0; k < kTurn; ++k) tensors.emplace_back(numel, 0);
  const Tensor first(numel, 0);  // not counted: the ranks begin together after it
  for (std::uint32_t turn = 0; turn < turns; ++turn) {
    for (const Tensor& tensor : tensors)
      std::ranges::fill(tensor.values(), static_cast<float>(turn));
    Span& all = place.board->spans[place.rank][turn];
    all.begin = once(group, first).end;
    for (const Tensor& tensor : tensors) all.end = once(group, tensor).end;
    meet(place);
    for (const Tensor& tensor : tensors) requireAll(tensor, static_cast<float>(turn * place.size));
  }
}

void copies(const Place& place, std::uint64_t numel, std::uint32_t rounds) {
  const Tensor from(numel, 1.0F), to(numel, 0.0F);
  together(place, rounds, [&] { std::memcpy(to.bytes(), from.bytes(), numel * sizeof(float)); });
  if (to.values()[numel - 1] != 1.0F) throw std::runtime_error("a copy is wrong");
}

void sums(const Place& place, std::uint64_t numel, std::uint32_t rounds) {
  const std::uint64_t shard = std::max<std::uint64_t>(numel / place.size, 1);
  std::vector<Tensor> from;
  std::vector<engine::ReduceInput> inputs;
  for (std::uint32_t r = 0; r < place.size; ++r) {
    inputs.push_back({from.emplace_back(shard, 1.0F).bytes(), 1.0F});
  }
  const Tensor out(shard, 0.0F);
  together(place, rounds,
           [&] { engine::reduceWeighted(DType::float32, inputs, shard, {}, out.bytes()); });
  const auto expected = static_cast<float>(place.size);
  if (out.values()[shard - 1] != expected) throw std::runtime_error("a sum is wrong");
}

void obey(const std::string& order, engine::Group& group, const Place& place) {
  std::string what;
  std::uint64_t numel = 0;
  std::uint32_t rounds = 0;
  std::istringstream(order) >> what >> numel >> rounds;
  if (what == kAllreduce) return allreduce(group, place, numel, rounds);
  if (what == kBackToBack) return backToBack(group, place, numel, rounds);
  if (what == kCopies) return copies(place, numel, rounds);
  if (what == kSums) return sums(place, numel, rounds);
  throw std::runtime_error("what is " + what + "?");
}

void work(const Place& place) {
  const auto log = [](const std::string&) {};
  engine::EngineConfig config;
  config.lanes = pg::lanes({place.transport, control::overLoopback(), {}, "perf"}, log);
  config.log = [](engine::LogLevel level, const std::string& line) {
    if (level >= engine::LogLevel::warn) std::fprintf(stderr, "%s\n", line.c_str());
  };
  const auto engine = engine::Engine::start(std::move(config));
  const auto group = join(*engine, place);
  send(place.pipe, "ready");
  for (std::string order; (order = receive(place.pipe)) != kEnd;) {
    obey(order, *group, place);
    send(place.pipe, "ready");
  }
  group->leave();
  engine->shutdown();
}

}  // namespace

void live(const Place& place) {
  try {
    work(place);
    _exit(0);
  } catch (const std::exception& error) {
    std::fprintf(stderr, "rank %u: %s\n", place.rank, error.what());
    _exit(1);
  }
}

}  // namespace papilio::perf
