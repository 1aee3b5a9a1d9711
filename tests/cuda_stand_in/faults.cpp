#include "faults.hpp"

#include <unistd.h>

#include <algorithm>
#include <csignal>
#include <cstdlib>
#include <cstring>
#include <map>
#include <mutex>
#include <utility>

#include "machine.hpp"

namespace {

class ArmedFaults {
 public:
  void set(const char* target, const char* fault, int skipped) {
    const std::lock_guard lock(mutex_);
    by_target_[target] = {fault, skipped};
  }

  std::string take(const std::string& target) {
    const std::lock_guard lock(mutex_);
    Armed& armed = by_target_[target];
    if (armed.fault.empty() || armed.skipped-- > 0) return "";
    return armed.fault == "wrong" ? armed.fault : std::exchange(armed.fault, "");
  }

 private:
  struct Armed {
    std::string fault;
    int skipped = 0;
  };

  std::mutex mutex_;
  std::map<std::string, Armed> by_target_;
};

ArmedFaults& armedFaults() {
  static auto* faults = new ArmedFaults;  // threads may launch work while the process exits
  return *faults;
}

}  // namespace

void standInSpoil(const char* target, const char* fault, int skipped) {
  armedFaults().set(target, fault, skipped);
}

namespace stand_in {

std::string takeFault(const std::string& target) {
  return environmentHas("STAND_IN_WRONG", target.c_str()) ? "wrong" : armedFaults().take(target);
}

bool fireFault(const std::string& fault) {
  if (fault.empty()) return true;
  machine().count("gpu_faults");
  if (fault == "kill") std::raise(SIGKILL);
  if (fault == "stop") std::raise(SIGSTOP);
  if (fault == "crash") std::raise(SIGSEGV);
  if (fault == "fail") machine().fail(kInjectedError);
  if (fault == "hang") {
    while (true) pause();
  }
  return fault != "fail";
}

void flipBit(std::byte* data, std::size_t bytes, std::byte bit) {
  if (bytes != 0) data[std::min(bytes / 2 | 7, bytes - 1)] ^= bit;
}

bool environmentHas(const char* variable, const char* value) {
  const char* found = std::getenv(variable);
  return found != nullptr && std::strcmp(found, value) == 0;
}

}  // namespace stand_in
