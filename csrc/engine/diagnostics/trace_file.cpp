#include "engine/diagnostics/trace_file.hpp"

#include <fcntl.h>
#include <unistd.h>

#include <cerrno>
#include <charconv>
#include <cstdlib>
#include <cstring>
#include <stdexcept>
#include <string_view>
#include <utility>

namespace papilio::engine {

namespace {

constexpr std::uint64_t kUsualLimit = 256;  // MiB
constexpr int kMostNames = 1000;

std::string variable(const char* name) {
  const char* value = std::getenv(name);
  return value == nullptr ? "" : value;
}

bool replaceAll(std::string& text, std::string_view what, const std::string& by) {
  bool found = false;
  for (auto at = text.find(what); at != std::string::npos; at = text.find(what, at + by.size())) {
    text.replace(at, what.size(), by);
    found = true;
  }
  return found;
}

std::string fileName(std::string name, Rank rank) {
  const std::string of_job = variable("RANK");
  const std::string number = of_job.empty() ? std::to_string(rank.value) : of_job;
  const std::string process = std::to_string(getpid());
  const bool has_rank = replaceAll(name, "%r", number);
  const bool has_process = replaceAll(name, "%p", process);
  return has_rank || has_process ? name : name + "." + number + "." + process;
}

std::uint64_t limitFrom(const std::string& text) {
  if (text.empty()) return kUsualLimit * TraceFile::kMebibyte;
  std::uint32_t out = 0;
  const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), out);
  if (error != std::errc{} || end != text.data() + text.size() || out == 0) {
    throw std::invalid_argument("papilio: PAPILIO_TRACE_MB='" + text +
                                "' is no size in MiB, e.g. 256");
  }
  return out * TraceFile::kMebibyte;
}

}  // namespace

std::unique_ptr<TraceFile> TraceFile::wanted(Rank rank, LogFn log) {
  const std::string name = variable("PAPILIO_TRACE");
  if (name.empty()) return nullptr;
  const std::uint64_t limit = limitFrom(variable("PAPILIO_TRACE_MB"));
  return std::make_unique<TraceFile>(fileName(name, rank), limit, std::move(log));
}

TraceFile::TraceFile(std::string path, std::uint64_t limit, LogFn log)
    : path_(std::move(path)), limit_(limit), log_(std::move(log)) {
  const std::string name = path_;
  for (int i = 1; i < kMostNames; ++i) {
    file_ = open(path_.c_str(), O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0644);
    if (file_ >= 0 || errno != EEXIST) break;
    path_ = name + "." + std::to_string(i);
  }
  if (file_ < 0) {
    throw std::invalid_argument("papilio: PAPILIO_TRACE: can not create '" + path_ +
                                "': " + std::strerror(errno));
  }
  fault::beginTrace(block_);
  written_ = block_.view().size();
  flush();
}

// Writes nothing: a forked child has the same file and the same unwritten block.
TraceFile::~TraceFile() {
  if (file_ >= 0) ::close(file_);
}

bool TraceFile::add(std::span<const std::byte> record) {
  if (file_ < 0) return false;
  const std::size_t size = fault::kRecordFrame + record.size();
  if (written_ + size + fault::kEndBytes > limit_) {
    say("is full (PAPILIO_TRACE_MB)");
    end(fault::TraceEnd::full);
    return false;
  }
  written_ += size;
  fault::addRecord(block_, record);
  if (block_.view().size() >= kBlock) flush();
  return file_ >= 0;
}

void TraceFile::flush() {
  auto rest = block_.view();
  while (!rest.empty() && file_ >= 0) {
    const ssize_t size = write(file_, rest.data(), rest.size());
    if (size > 0) {
      rest = rest.subspan(static_cast<std::size_t>(size));
    } else if (size == 0 || errno != EINTR) {
      say(std::string("ends here: ") + std::strerror(errno));
      ::close(std::exchange(file_, -1));
    }
  }
  block_.clear();
}

void TraceFile::end(fault::TraceEnd why) {
  if (file_ < 0) return;
  fault::endTrace(block_, why);
  flush();
  if (file_ >= 0) ::close(std::exchange(file_, -1));
}

void TraceFile::say(const std::string& what) const {
  if (log_) log_(LogLevel::warn, "papilio: the trace " + path_ + " " + what);
}

}  // namespace papilio::engine
