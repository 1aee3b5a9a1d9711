// The format of traces: what is read is what was written, and a change of it changes its version.
#include "trace/trace.hpp"

#include <gtest/gtest.h>

#include "core/crc32c.hpp"
#include "trace/traced_machine.hpp"

namespace papilio::fault {
namespace {

MachineConfig configOfTwo() {
  MachineConfig out;
  out.size = 2;
  out.first_rounds = 7;
  return out;
}

HostShare shareOfOne() {
  HostShare out;
  out.ranges.push_back({0, 100, Source::reduced, ContributorSet::firstN(2), 2.0});
  return out;
}

StrictSpec specOfOne() {
  StrictSpec out;
  out.phases = {{{1, true}, {2, false}}};
  out.nbytes = 7;
  return out;
}

TEST(Packing, GivesBackWhatItGot) {
  Packer packer;
  DataHeader header;
  header.seq = Seq{5};
  header.schema = SchemaHash{6};
  header.shape.numel = 7;
  const ControlBody body = msg::Want{Seq{8}};
  packer.put(configOfTwo());
  packer.put(shareOfOne());
  packer.put(specOfOne());
  packer.put(std::optional<Seq>());
  packer.put(header);
  packer.put(header);
  packer.put(body);
  packer.put(std::string("why"));
  DataHeader last;
  Unpacker in(packer.view(), last);
  const auto config = in.take<MachineConfig>();
  EXPECT_EQ(config.first_rounds, 7u);
  EXPECT_EQ(config.options.patience, GroupOptions().patience);
  EXPECT_EQ(in.take<HostShare>().ranges, shareOfOne().ranges);
  const auto spec = in.take<StrictSpec>();
  EXPECT_EQ(spec.phases.at(0).at(1).recv_blocks, 2u);
  EXPECT_EQ(spec.nbytes, 7u);
  EXPECT_FALSE(in.take<std::optional<Seq>>());
  EXPECT_EQ(in.take<DataHeader>(), header);
  EXPECT_EQ(in.take<DataHeader>(), header);
  EXPECT_EQ(describe(in.take<ControlBody>()), describe(body));
  EXPECT_EQ(in.take<std::string>(), "why");
  EXPECT_TRUE(in.exhausted());
}

// Old traces must not be read as something else.
TEST(Trace, HasAnotherVersionWhenItsRecordsChange) {
  Packer packer;
  packer.put(configOfTwo());
  packer.put(shareOfOne());
  packer.put(specOfOne());
  EXPECT_EQ(crc32c(packer.view()), 0x9e86d719u)
      << "a struct has other fields: raise kTraceVersion, and put the new number here";
  EXPECT_EQ(MachineCalls::placeOf<&Machine::takeEffects>(), 0)
      << "new calls go to the end of MachineCalls; else raise kTraceVersion";
  EXPECT_EQ(MachineCalls::placeOf<&Machine::tick>(), 19) << "the same";
  EXPECT_EQ(kTraceVersion, 12u);
}

TEST(Trace, SaysWhyItEnds) {
  const auto endOf = [](const ByteWriter& bytes) {
    TraceReader reader(bytes.view());
    while (reader.next()) {
    }
    return reader.end();
  };
  ByteWriter bytes;
  EXPECT_EQ(endOf(bytes), "this is no trace");
  beginTrace(bytes);
  EXPECT_NE(endOf(bytes).find("was killed, or still runs"), std::string::npos);
  endTrace(bytes, TraceEnd::full);
  EXPECT_NE(endOf(bytes).find("full"), std::string::npos);
}

// What a machine answers is the same with and without a trace of it, and texts are no difference.
TEST(AnswerDigest, IsAboutWhatAMachineDoes) {
  AnswerDigest digest;
  const auto with = [&](const char* text, Rank rank) {
    return digest.of(Effects{effect::Notify{{EventKind::peer_lost, rank, Reason::dead, {}, text}}});
  };
  EXPECT_EQ(with("one", Rank{1}), with("other words", Rank{1}));
  EXPECT_NE(with("one", Rank{1}), with("one", Rank{2}));
  EXPECT_NE(digest.of(Admission::keep), digest.of(Admission::drop));
}

}  // namespace
}  // namespace papilio::fault
