// The file behind PAPILIO_TRACE: everything that the protocol machines of this process were told
// (trace/trace.hpp), for tests/simulation/replay. Belongs to who drives the engine.
//
// Records are written in blocks, and whenever the engine has nothing to do. So a process that is
// killed leaves a file that can be read, and loses at most what it did since it last waited, or
// kBlock bytes of it.
#pragma once

#include <cstdint>
#include <memory>
#include <string>

#include "core/ids.hpp"
#include "engine/engine.hpp"
#include "trace/trace.hpp"

namespace papilio::engine {

class TraceFile final : public fault::Trace {
 public:
  static constexpr std::size_t kBlock = 64 * 1024;
  static constexpr std::uint64_t kMebibyte = 1 << 20;

  // As PAPILIO_TRACE and PAPILIO_TRACE_MB say; nullptr: no trace is wanted. `rank`: what stands for
  // %r where the variable RANK is not set. Throws std::invalid_argument for what can not be done.
  static std::unique_ptr<TraceFile> wanted(Rank rank, LogFn log);
  // A file that is there already is left alone: the name gets a number. Never more than `limit`
  // bytes.
  TraceFile(std::string path, std::uint64_t limit, LogFn log);
  ~TraceFile() override;
  TraceFile(const TraceFile&) = delete;
  TraceFile& operator=(const TraceFile&) = delete;

  const std::string& path() const { return path_; }
  std::uint32_t addMachine() override { return machines_++; }
  bool add(std::span<const std::byte> record) override;
  void flush();
  // The last record says that there is no more to come.
  void close() { end(fault::TraceEnd::closed); }

 private:
  void end(fault::TraceEnd why);
  void say(const std::string& what) const;

  std::string path_;
  std::uint64_t limit_;
  LogFn log_;
  int file_ = -1;              // -1: the trace has ended
  ByteWriter block_;           // not in the file yet
  std::uint64_t written_ = 0;  // block_ included
  std::uint32_t machines_ = 0;
};

}  // namespace papilio::engine
