// Cases that the simulator does not produce: headers that do not fit, and the fast path.
#include "fault/machine.hpp"

#include <gtest/gtest.h>

namespace papilio::fault {
namespace {

TEST(Machine, AResultThatDoesNotFitAnswersNothing) {
  RoundShape shape;
  shape.numel = 10;
  const Rank reducer = Layout::of(shape, 2, Seq{1}, {}, false).owner(ChunkIndex{0});
  fault::MachineConfig config;
  config.size = 2;
  config.me = Rank{1 - reducer.value};
  Machine machine(config);
  machine.begin(Time{1s}, {});
  machine.enterAllreduce(Time{1s}, Seq{1}, shape, 1h, {});

  DataHeader right;
  right.type = MessageType::result;
  right.seq = Seq{1};
  right.schema = schemaOf(shape, config.group, config.view);
  right.attempt = static_cast<std::uint16_t>(reducer.value);
  right.contributors = ContributorSet::firstN(2);
  right.payload_bytes = 40;
  DataHeader empty = right, of_another_model = right, of_strangers = right;
  empty.payload_bytes = 0;
  ++of_another_model.schema.value;
  of_strangers.contributors.insert(Rank{200});

  for (const DataHeader& wrong : {empty, of_another_model, of_strangers}) {
    EXPECT_EQ(machine.judge(Time{1s}, reducer, wrong), fault::Admission::drop);
    EXPECT_TRUE(machine.holdsInput(Seq{1}, ChunkIndex{0}))
        << "the call would return its own values";
  }
  EXPECT_EQ(machine.counters().dropped_malformed, 3u);
  EXPECT_EQ(machine.judge(Time{1s}, reducer, right), fault::Admission::apply);
}

TEST(Machine, AMinerSpeaksOnlyForItselfAndWithTheWeightOne) {
  MachineConfig config;
  config.size = 3;
  config.options.miners = only(Rank{2});
  Machine machine(config);
  machine.begin(Time{1s}, {});
  DataHeader plain;
  plain.type = MessageType::contribution;
  plain.seq = Seq{2};
  plain.view = config.view;
  plain.shape.numel = 10;
  plain.schema = schemaOf(plain.shape, config.group, config.view);
  plain.payload_bytes = 40;
  plain.weight = 1;
  DataHeader heavy = plain, of_many = plain, result = plain;
  heavy.weight = 1000;
  of_many.flags = kOfHost;
  of_many.contributors = result.contributors = ContributorSet::firstN(3);
  result.type = MessageType::result;
  result.flags = kPassedOn;
  EXPECT_EQ(machine.judge(Time{1s}, Rank{2}, plain), Admission::keep);
  for (const DataHeader& header : {heavy, of_many, result}) {
    EXPECT_NE(machine.judge(Time{1s}, Rank{1}, header), Admission::drop);
    EXPECT_EQ(machine.judge(Time{1s}, Rank{2}, header), Admission::drop);
  }
}

// A sum that was asked for before must not go into the tensor: the report calls that chunk local.
TEST(Machine, ACallThatIsCancelledTakesNoResult) {
  RoundShape shape;
  shape.numel = 10;
  fault::MachineConfig config;
  config.size = 2;
  Machine machine(config);
  machine.begin(Time{1s}, {});
  EXPECT_FALSE(machine.takesResult(Seq{1}, ChunkIndex{0}));
  machine.enterAllreduce(Time{1s}, Seq{1}, shape, 1h, {});
  EXPECT_TRUE(machine.takesResult(Seq{1}, ChunkIndex{0}));
  machine.cancel(Time{1s}, Seq{1}, ErrorKind::aborted, "enough");
  EXPECT_TRUE(machine.holdsInput(Seq{1}, ChunkIndex{0}));
  EXPECT_FALSE(machine.takesResult(Seq{1}, ChunkIndex{0}));
}

// Else a rank that is late for the first time would be waited for as one that still compiles.
TEST(Machine, FastPathRoundsCountAmongTheFirstAveragesOfAShape) {
  RoundShape shape;
  shape.numel = 10;
  for (const std::uint64_t attempts : {1U, 2U}) {
    Machine machine(
        {.group = {}, .me = Rank{1}, .size = 2, .options = {}, .absent = {}, .first_rounds = 100});
    machine.begin(Time{1s}, {});
    for (std::uint64_t seq = 1; seq <= attempts; ++seq) {
      machine.onFastPathDone(Time{1s}, Seq{seq}, shape, {{Time{5ms}}, {Time{6ms}}});
    }
    EXPECT_DOUBLE_EQ(machine.members().at(Rank{1}).lag, 0.001);
    machine.enterAllreduce(Time{1s}, Seq{attempts + 1}, shape, 1h, {});
    machine.control(Time{2s}, Rank{0}, msg::Ask{});
    const Effects effects = machine.takeEffects();
    const auto& status = std::get<msg::Status>(std::get<effect::SendControl>(effects.back()).body);
    EXPECT_EQ(status.starts, attempts < 2);
  }
}

}  // namespace
}  // namespace papilio::fault
