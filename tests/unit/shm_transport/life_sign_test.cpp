#include <gtest/gtest.h>
#include <poll.h>
#include <signal.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

#include <chrono>
#include <cstdio>
#include <vector>

#include "shm_transport/segment.hpp"

namespace papilio::shm::testing {
namespace {

using Clock = std::chrono::steady_clock;

struct Announced {
  int fd;
  Nonce nonce;
};

// A process with a segment and much other memory, until it is killed.
class Victim {
 public:
  static constexpr std::size_t kMemory = 1ULL << 30;

  Victim() {
    int ends[2];
    if (pipe(ends) != 0) throw std::runtime_error("pipe");
    pid_ = fork();
    if (pid_ == 0) live(ends[1]);
    Announced said{};
    const auto got = read(ends[0], &said, sizeof said);
    close(ends[0]);
    close(ends[1]);
    if (got != sizeof said) throw std::runtime_error("the victim said nothing");
    segment_.emplace(static_cast<std::uint32_t>(pid_), said.fd, said.nonce);
    pidfd_ = static_cast<int>(syscall(SYS_pidfd_open, pid_, 0));
  }
  ~Victim() {
    ::kill(pid_, SIGKILL);
    waitpid(pid_, nullptr, 0);
    close(pidfd_);
  }
  Victim(const Victim&) = delete;
  Victim& operator=(const Victim&) = delete;

  void kill() const { ::kill(pid_, SIGKILL); }
  bool ended() const { return endedWith(segment_->control().life); }
  bool exited(int wait_ms) const {
    pollfd end{pidfd_, POLLIN, 0};
    return poll(&end, 1, wait_ms) == 1;
  }

 private:
  [[noreturn]] static void live(int out) {
    const OwnSegment own;
    const std::vector<char> memory(kMemory, 1);
    const Announced said{own.fd(), own.nonce()};
    if (write(out, &said, sizeof said) == sizeof said) {
      while (true) pause();
    }
    _exit(memory.front());
  }

  pid_t pid_;
  int pidfd_ = -1;
  std::optional<PeerSegment> segment_;
};

double millisecondsSince(Clock::time_point begin) {
  return std::chrono::duration<double, std::milli>(Clock::now() - begin).count();
}

// A busy machine may keep this process from looking for as long as that takes, now and then.
TEST(LifeSign, TellsOfAKillBeforeTheProcessIsGone) {
  bool earlier = false;
  for (int attempt = 0; attempt < 10 && !earlier; ++attempt) {
    const Victim victim;
    ASSERT_FALSE(victim.ended());
    const auto begin = Clock::now();
    victim.kill();
    while (!victim.ended()) ASSERT_LT(millisecondsSince(begin), 30'000);
    const double seen = millisecondsSince(begin);
    earlier = !victim.exited(0);
    ASSERT_TRUE(victim.exited(30'000));
    std::printf("1 GiB: life sign ends after %.1f ms, process after %.1f ms\n", seen,
                millisecondsSince(begin));
  }
  EXPECT_TRUE(earlier);
}

TEST(LifeSign, IsNotLostInGoodOrder) {
  auto own = std::make_unique<OwnSegment>();
  const PeerSegment seen(static_cast<std::uint32_t>(getpid()), own->fd(), own->nonce());
  EXPECT_FALSE(endedWith(seen.control().life));
  own.reset();
  EXPECT_FALSE(endedWith(seen.control().life));
}

}  // namespace
}  // namespace papilio::shm::testing
