// Own main: settings that UCX reads when it is loaded, and the child's program.
#include <gtest/gtest.h>

#include <cstdlib>

#include "ucx_transport/nodes.hpp"
#include "ucx_transport/talk.hpp"

int main(int argc, char** argv) {
  setenv("UCX_MEM_MMAP_HOOK_MODE", "none", 1);  // the package sets them in Python
  setenv("UCX_LOG_LEVEL", "fatal", 0);
  setenv("UCX_HANDLE_ERRORS", "none", 0);
  papilio::ucx::testing::Child::runIfAsked(argc, argv);
  papilio::ucx::testing::talkIfAsked(argc, argv);
  ::testing::InitGoogleTest(&argc, argv);
  return RUN_ALL_TESTS();
}
