#include "engine/origin.hpp"

#include <gtest/gtest.h>
#include <sys/wait.h>
#include <unistd.h>

namespace papilio::engine {
namespace {

// The exit status of a child that answers with `question`.
template <class Question>
int inChild(Question question) {
  const pid_t pid = fork();
  if (pid == 0) _exit(question());
  int status = 0;
  waitpid(pid, &status, 0);
  return WIFEXITED(status) ? WEXITSTATUS(status) : -1;
}

TEST(Origin, AChildKnowsWhatIsItsParents) {
  const Origin parents;
  EXPECT_TRUE(parents.here());
  const int answers = inChild([&] {
    const Origin own;
    const int in_grandchild = inChild([&] { return (parents.here() ? 1 : 0) + own.here(); });
    return (parents.here() ? 1 : 0) + (own.here() ? 2 : 0) + 4 * in_grandchild;
  });
  EXPECT_EQ(answers, 2) << "a child has its own things only, and a grandchild none of them";
  EXPECT_TRUE(parents.here());
  EXPECT_TRUE(Origin().here()) << "what comes after a fork is the parent's as before";
}

}  // namespace
}  // namespace papilio::engine
