#include "core/release.hpp"

#include <gtest/gtest.h>

namespace papilio {
namespace {

TEST(Release, IsReadFromTheTextsOfAllVersions) {
  EXPECT_EQ(releaseIn("papilio 0.1.0"), (ReleaseNumber{0, 1, 0}));
  EXPECT_EQ(releaseIn("papilio 0.1.0 torch 2.14.1 ucx 1.22.0"), (ReleaseNumber{0, 1, 0}));
  EXPECT_EQ(releaseIn(versionText("1.20.3")), (ReleaseNumber{1, 20, 3}));
}

TEST(Release, APeersMalformedTextNeverReachesTheAdvice) {
  for (const char* text : {"", "papilio ", "papilio 1.2", "papilio 1.2.", "papilio -1.2.3",
                           "papilio 1.2.99999", "papilio 1.2.3;reboot", "other 1.2.3"}) {
    EXPECT_FALSE(releaseIn(text)) << text;
    EXPECT_EQ(adviseJobVersion(text, "papilio 0.2.0"), "install the job's version");
    EXPECT_EQ(adviseCommonVersion(text, "papilio 0.2.0"), "install the same version on all ranks");
  }
  EXPECT_EQ(adviseJobVersion("papilio 0.3.0 \x1b[2J from elsewhere", "papilio 0.2.0"),
            "install the job's version, papilio 0.3.0");
}

TEST(Release, AJoinerIsToldTheJobsVersionEvenIfThatIsOlder) {
  EXPECT_EQ(adviseJobVersion("papilio 0.2.0 (protocol 27)", "papilio 0.3.0 (protocol 28)"),
            "install the job's version, papilio 0.2.0");
}

TEST(Release, RanksThatStartTogetherAreBothToldTheNewerVersion) {
  const char* advice = "install the newer version, papilio 0.10.0, on all ranks";
  EXPECT_EQ(adviseCommonVersion("papilio 0.9.1", "papilio 0.10.0"), advice);
  EXPECT_EQ(adviseCommonVersion("papilio 0.10.0", "papilio 0.9.1"), advice);
}

TEST(Release, ANumberThatSeveralBuildsShareNeedsTheCommit) {
  EXPECT_EQ(adviseJobVersion("papilio 0.2.0 (protocol 28)", "papilio 0.2.0 (protocol 27)"),
            "install the job's version, papilio 0.2.0, from the same commit");
  EXPECT_EQ(adviseCommonVersion("papilio 0.2.0 (protocol 28)", "papilio 0.2.0 (protocol 27)"),
            "install papilio 0.2.0 from the same commit on all ranks");
}

}  // namespace
}  // namespace papilio
