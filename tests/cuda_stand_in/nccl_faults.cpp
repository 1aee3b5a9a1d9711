#include "nccl_faults.hpp"

#include <csignal>
#include <cstring>
#include <mutex>
#include <string>
#include <utility>

#include "faults.hpp"

namespace stand_in::nccl {

namespace {

class NextFault {
 public:
  void set(const char* fault, int skipped, const char* only) {
    const std::lock_guard lock(mutex_);
    fault_ = fault;
    skipped_ = skipped;
    only_ = only;
  }

  std::string take(const std::string& call) {
    const std::lock_guard lock(mutex_);
    if (fault_.empty() || !matches(call) || skipped_-- > 0) return "";
    machine().count("nccl_faults");
    return std::exchange(fault_, "");
  }

 private:
  bool matches(const std::string& call) const {
    if (call == "start" || fault_ == "start") return call == fault_;
    if (!only_.empty()) return call == only_;
    return fault_ == "fail" || call == "all_reduce" || call == "reduce_scatter" ||
           call == "all_gather";
  }

  std::mutex mutex_;
  std::string fault_;
  int skipped_ = 0;
  std::string only_;
} next_fault;

// Sets the highest exponent bit that is clear. Clearing a bit could change a large sum by less than
// its rounding error.
void flipExponent(const Output& output) {
  if (output.bytes == 0) return;
  const std::size_t width = widthOf(output.type);
  std::byte& highest = output.data[output.bytes / width / 2 * width + width - 1];
  std::byte bit{0x40};
  while ((highest & bit) == bit && bit != std::byte{0x04}) bit >>= 1;  // a half has five of them
  highest ^= bit;
}

void sufferAfterKernel(const std::string& fault, const Output& output, Communicator& communicator) {
  if (fault == "flip") return flipExponent(output);
  if (output.bytes != 0) std::memset(output.data, 0x45, output.bytes);
  if (fault == "kill") std::raise(SIGKILL);
  if (fault == "stop") std::raise(SIGSTOP);
  if (fault == "fail") machine().fail(kInjectedError);
  if (fault == "error") {
    communicator.error = kSystemError;
    machine().count("nccl_errors");
  }
  if (fault == "error" || fault == "hang") communicator.awaitAbort();
}

}  // namespace

bool nextStartFails() { return !next_fault.take("start").empty(); }

bool nextAbortHangs() { return !takeFault("abort").empty(); }

Step withNextFault(const char* call, const Output& output, Communicator& communicator,
                   Step kernel) {
  const std::string fault = next_fault.take(call);
  if (fault.empty()) return kernel;
  return [fault, output, &communicator, kernel = std::move(kernel)] {
    if (fault == "die") std::raise(SIGKILL);
    kernel();
    sufferAfterKernel(fault, output, communicator);
  };
}

}  // namespace stand_in::nccl

void standInSpoilNccl(const char* fault, int skipped, const char* only) {
  stand_in::nccl::next_fault.set(fault, skipped, only);
}
