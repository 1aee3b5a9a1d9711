// A trace: everything that the machines of one process were told, in order, and a digest of what
// they answered. Enough to live through a real run again (tests/simulation/replay). This is its
// format; the machines write it through traced_machine.hpp, engine/diagnostics/trace_file.hpp puts
// it on disk.
//
//   trace    "PPTR", u32 version, records; little-endian
//   record   u32 size, u32 CRC32C, then as many bytes: u8 kind, and
//     0        the end, on purpose: u8 TraceEnd
//     1        one more machine: u32 its number, MachineConfig
//     2 + n    call n of MachineCalls: u32 machine, arguments, u8 whether the machine came back
//     from
//              it, and if it gave an answer, u64 its digest
//
// Whoever reads a trace trusts nothing in it: TraceReader gives the records before the damage.
#pragma once

#include <cstdint>
#include <optional>
#include <span>
#include <string>

#include "core/bytes.hpp"
#include "fault/effects.hpp"

namespace papilio::fault {

// Raise it when records mean something else than before; a test notices.
inline constexpr std::uint32_t kTraceVersion = 12;

enum class TraceEnd : std::uint8_t { closed, full };

inline constexpr std::uint8_t kEndRecord = 0;
inline constexpr std::uint8_t kMachineRecord = 1;
inline constexpr std::uint8_t kFirstCallRecord = 2;

// Where machines write to.
class Trace {
 public:
  virtual ~Trace() = default;
  // The number of one more machine.
  virtual std::uint32_t addMachine() = 0;
  // One record. False: the trace has ended, nothing more is wanted.
  virtual bool add(std::span<const std::byte> record) = 0;
};

void beginTrace(ByteWriter& out);
void addRecord(ByteWriter& out, std::span<const std::byte> record);
void endTrace(ByteWriter& out, TraceEnd why);
inline constexpr std::size_t kRecordFrame = 8;  // bytes that addRecord() puts before a record
inline constexpr std::size_t kEndBytes = kRecordFrame + 2;

class TraceReader {
 public:
  // The bytes outlive the reader.
  explicit TraceReader(std::span<const std::byte> trace);
  // The next record; none at the end, or where nothing more can be read.
  std::optional<std::span<const std::byte>> next();
  // Why next() gave none, for people.
  const std::string& end() const { return end_; }
  // Something is wrong with the bytes; that they just stop is what a killed process leaves.
  bool damaged() const { return damaged_; }

 private:
  std::nullopt_t stop(bool damaged, const std::string& why);

  std::span<const std::byte> rest_;
  std::size_t size_;
  std::string end_;
  bool damaged_ = false;
};

}  // namespace papilio::fault
