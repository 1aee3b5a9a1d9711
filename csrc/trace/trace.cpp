#include "trace/trace.hpp"

#include "core/crc32c.hpp"

namespace papilio::fault {

namespace {
constexpr std::uint32_t kMagic = 0x52545050;  // "PPTR"
}  // namespace

void beginTrace(ByteWriter& out) {
  out.write(kMagic);
  out.write(kTraceVersion);
}

void addRecord(ByteWriter& out, std::span<const std::byte> record) {
  out.write(static_cast<std::uint32_t>(record.size()));
  out.write(crc32c(record));
  out.writeBytes(record);
}

void endTrace(ByteWriter& out, TraceEnd why) {
  const std::byte record[]{std::byte{kEndRecord}, static_cast<std::byte>(why)};
  addRecord(out, record);
}

TraceReader::TraceReader(std::span<const std::byte> trace) : rest_(trace), size_(trace.size()) {
  ByteReader head(trace);
  const auto magic = head.read<std::uint32_t>();
  const auto version = head.read<std::uint32_t>();
  if (head.failed() || magic != kMagic) {
    stop(true, "this is no trace");
  } else if (version != kTraceVersion) {
    stop(true, "it has version " + std::to_string(version) + ", this program reads " +
                   std::to_string(kTraceVersion) + ": take the one of the build that wrote it");
  } else {
    rest_ = trace.subspan(sizeof magic + sizeof version);
  }
}

std::nullopt_t TraceReader::stop(bool damaged, const std::string& why) {
  damaged_ = damaged;
  end_ = why;
  rest_ = {};
  return std::nullopt;
}

std::optional<std::span<const std::byte>> TraceReader::next() {
  if (!end_.empty()) return std::nullopt;
  const std::string here = " at byte " + std::to_string(size_ - rest_.size());
  if (rest_.empty()) return stop(false, "it just stops: the process was killed, or still runs");
  ByteReader in(rest_);
  const auto size = in.read<std::uint32_t>();
  const auto crc = in.read<std::uint32_t>();
  const auto record = in.readBytes(size);
  if (in.failed()) return stop(false, "it is cut in the middle of a record" + here);
  if (record.empty() || crc32c(record) != crc) return stop(true, "it is corrupted" + here);
  rest_ = rest_.subspan(kRecordFrame + size);
  if (record[0] != std::byte{kEndRecord}) return record;
  const bool full = record.size() == 2 && record[1] == static_cast<std::byte>(TraceEnd::full);
  return stop(false, full ? "it was full (PAPILIO_TRACE_MB)" : "the engine was shut down");
}

}  // namespace papilio::fault
