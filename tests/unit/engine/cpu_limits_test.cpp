// Quotas in mocks of both cgroup versions, and real affinity masks.
#include "engine/memory/cpu_limits.hpp"

#include <gtest/gtest.h>
#include <sched.h>
#include <sys/wait.h>
#include <unistd.h>

#include <filesystem>
#include <fstream>
#include <functional>

namespace papilio::engine {
namespace {

class CpuLimits : public ::testing::Test {
 protected:
  ~CpuLimits() override { std::filesystem::remove_all(root); }

  void write(const std::string& path, const std::string& text) const {
    std::filesystem::create_directories((root / path).parent_path());
    std::ofstream(root / path) << text << '\n';
  }

  static bool holdsInBoundChild(const std::function<bool()>& condition) {
    const pid_t child = fork();
    if (child == 0) {
      cpu_set_t one{};
      CPU_SET(sched_getcpu(), &one);
      _exit(sched_setaffinity(0, sizeof one, &one) == 0 && condition() ? 0 : 1);
    }
    int status = -1;
    return waitpid(child, &status, 0) == child && status == 0;
  }

  const std::filesystem::path root = ::testing::TempDir() + "cgroup" + std::to_string(getpid());
};

TEST_F(CpuLimits, TheSmallestQuotaOfAllAncestorsCounts) {
  write("proc/self/cgroup", "0::/pod/job/rank");
  write("sys/fs/cgroup/pod/job/rank/cpu.max", "max 100000");
  EXPECT_EQ(cpuQuota(root), std::nullopt);
  write("sys/fs/cgroup/pod/job/cpu.max", "250000 100000");
  EXPECT_EQ(cpuQuota(root), 2.5);
  write("sys/fs/cgroup/pod/cpu.max", "25000 50000");
  EXPECT_EQ(cpuQuota(root), 0.5);
  EXPECT_EQ(usableProcessors(root), 1U);
}

TEST_F(CpuLimits, AContainerWithCgroupV1HasItsQuotaAtTheTop) {
  write("proc/self/cgroup", "5:cpuset:/other\n4:cpu,cpuacct:/docker/abc\n0::/");
  write("sys/fs/cgroup/cpu/other/cpu.cfs_quota_us", "1000");
  write("sys/fs/cgroup/cpu/other/cpu.cfs_period_us", "100000");
  write("sys/fs/cgroup/cpu/cpu.cfs_period_us", "100000");
  write("sys/fs/cgroup/cpu/cpu.cfs_quota_us", "-1");
  EXPECT_EQ(cpuQuota(root), std::nullopt);
  write("sys/fs/cgroup/cpu/cpu.cfs_quota_us", "150000");
  EXPECT_EQ(cpuQuota(root), 1.5);
}

TEST_F(CpuLimits, BindingTheLauncherLimitsTheJobButBindingARankDoesNot) {
  cpu_set_t mask{};
  ASSERT_EQ(sched_getaffinity(0, sizeof mask, &mask), 0);
  const auto all = static_cast<std::size_t>(CPU_COUNT(&mask));
  EXPECT_TRUE(holdsInBoundChild([&] { return usableProcessors(root) == all; }));
  EXPECT_TRUE(holdsInBoundChild(
      [&] { return holdsInBoundChild([&] { return usableProcessors(root) == 1; }); }));
}

}  // namespace
}  // namespace papilio::engine
