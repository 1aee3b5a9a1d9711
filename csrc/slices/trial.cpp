#include "slices/trial.hpp"

#include <fcntl.h>
#include <spawn.h>
#include <sys/wait.h>
#include <unistd.h>

#include <array>
#include <csignal>
#include <cstring>

#include "engine/descriptor.hpp"
#include "slices/background.hpp"
#include "slices/waiting.hpp"

namespace papilio::slices {

namespace {

// Returns the error number.
int spawnTrial(const std::vector<std::string>& command, int output, pid_t& child) {
  std::vector<char*> arguments;
  for (const std::string& word : command) arguments.push_back(const_cast<char*>(word.c_str()));
  arguments.push_back(nullptr);
  posix_spawn_file_actions_t actions;
  posix_spawn_file_actions_init(&actions);
  posix_spawn_file_actions_addopen(&actions, STDIN_FILENO, "/dev/null", O_RDONLY, 0);
  posix_spawn_file_actions_adddup2(&actions, output, STDOUT_FILENO);
  posix_spawn_file_actions_adddup2(&actions, output, STDERR_FILENO);
  const int error = posix_spawn(&child, arguments[0], &actions, nullptr, arguments.data(), environ);
  posix_spawn_file_actions_destroy(&actions);
  return error;
}

std::string lastLineOf(std::string text) {
  text.erase(text.find_last_not_of('\n') + 1);
  return text.substr(text.rfind('\n') + 1);
}

}  // namespace

// The output decides, because a program that reaps its children takes the exit status away.
std::string runTrial(const std::vector<std::string>& command, Duration limit) {
  constexpr std::size_t kKeptBytes = 1000;
  std::array<int, 2> ends{};
  if (pipe2(ends.data(), O_CLOEXEC) != 0) return std::strerror(errno);
  const engine::Descriptor input(ends[0]);
  fcntl(input.get(), F_SETFL, O_NONBLOCK);
  pid_t child = 0;
  if (const int error = spawnTrial(command, engine::Descriptor(ends[1]).get(), child)) {
    return "it could not be started (" + std::string(std::strerror(error)) + ")";
  }
  std::string output;
  int status = 0;
  const auto deadline = Clock::now() + limit;
  for (bool ended = false; !ended;) {
    if (Clock::now() > deadline || isFinishing()) {
      kill(child, SIGKILL);
      // A driver that hangs can keep it alive.
      for (int turn = 0; turn < 50 && waitpid(child, &status, WNOHANG) == 0; ++turn) {
        awaitReadable({}, kLongestSleep);
      }
      return isFinishing() ? "the process is ending"
                           : "it did not end within " + milliseconds(limit);
    }
    awaitReadable({}, kLongestSleep);
    ended = waitpid(child, &status, WNOHANG) != 0;
    std::array<char, 4096> buffer;
    for (ssize_t count = 0; (count = read(input.get(), buffer.data(), buffer.size())) > 0;) {
      output.append(buffer.data(), static_cast<std::size_t>(count));
      output.erase(0, std::max(output.size(), kKeptBytes) - kKeptBytes);
    }
  }
  if (WIFSIGNALED(status)) return "it crashed (" + std::string(strsignal(WTERMSIG(status))) + ")";
  const std::string verdict = lastLineOf(output);
  if (verdict == "passed") return "";
  return verdict.empty() ? "it ended without a result" : verdict;
}

}  // namespace papilio::slices
