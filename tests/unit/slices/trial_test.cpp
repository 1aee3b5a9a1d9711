#include "slices/trial.hpp"

#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <sys/wait.h>

#include <future>

#include "slices/background.hpp"

namespace papilio::slices {
namespace {

using ::testing::StartsWith;

constexpr const char* kHangs = "echo passed; exec sleep 600";

std::string runScript(const std::string& script, Duration limit = 300s) {
  return runTrial({"/bin/sh", "-c", script}, limit);
}

TEST(Trial, TheLastLineDecides) {
  EXPECT_EQ(runScript("echo a warning >&2; echo passed"), "");
  EXPECT_EQ(runScript("echo passed; echo the card is missing >&2"), "the card is missing");
  EXPECT_EQ(runScript("exit 0"), "it ended without a result");
}

TEST(Trial, MoreOutputThanAPipeHoldsDoesNotBlockTheChild) {
  EXPECT_EQ(runScript("head -c 200000 /dev/zero; echo; echo passed"), "");
}

TEST(Trial, ACrashOutweighsTheOutput) {
  EXPECT_EQ(runScript("echo passed; kill -KILL $$"), "it crashed (Killed)");
}

TEST(Trial, AMissingProgramIsReported) {
  EXPECT_THAT(runTrial({"/no/such/program"}, 300s), StartsWith("it could not be started"));
}

TEST(Trial, AChildThatHangsIsKilled) {
  EXPECT_EQ(runScript(kHangs, 50ms), "it did not end within 50 ms");
  int status = 0;
  while (wait(&status) > 0) EXPECT_TRUE(WIFSIGNALED(status));  // unless it has been reaped
}

TEST(Trial, TheEndOfTheProcessDoesNotWaitForTheLimit) {
  std::promise<std::string> problem;
  runInBackground("papilio-test", [&] { problem.set_value(runScript(kHangs, 600s)); });
  finishBackground(300s);
  std::future<std::string> result = problem.get_future();
  ASSERT_EQ(result.wait_for(0s), std::future_status::ready);
  EXPECT_NE(result.get(), "");
}

}  // namespace
}  // namespace papilio::slices
