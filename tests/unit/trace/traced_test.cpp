// A trace ends where no more is wanted, and the machine goes on.
#include <gtest/gtest.h>

#include "fault/machine.hpp"
#include "trace/traced_machine.hpp"

namespace papilio::fault {
namespace {

class MemoryTrace final : public fault::Trace {
 public:
  explicit MemoryTrace(int wanted) : wanted_(wanted) { fault::beginTrace(bytes); }
  std::uint32_t addMachine() override { return 0; }
  bool add(std::span<const std::byte> record) override {
    fault::addRecord(bytes, record);
    return --wanted_ > 0;
  }
  ByteWriter bytes;

 private:
  int wanted_;
};

TEST(TracedMachine, EndsWhereNoMoreIsWanted) {
  MemoryTrace trace(3);
  fault::MachineConfig config;
  config.size = 2;
  fault::TracedMachine machine(config, &trace);
  for (int i = 0; i < 9; ++i) machine.tell<&fault::Machine::tick>(Time(1s));
  fault::TraceReader reader(trace.bytes.view());
  int records = 0;
  while (reader.next()) ++records;
  EXPECT_EQ(records, 3) << "the machine, and two ticks";
  EXPECT_FALSE(reader.damaged());
}

}  // namespace
}  // namespace papilio::fault
