#include "perf/team.hpp"

#include <poll.h>
#include <signal.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <new>
#include <stdexcept>

#include "perf/member.hpp"

namespace papilio::perf {

namespace {

constexpr int kSilence = 60'000;  // ms

void readAll(int pipe, char* to, std::size_t bytes) {
  while (bytes > 0) {
    pollfd ready{pipe, POLLIN, 0};
    if (poll(&ready, 1, kSilence) != 1) throw std::runtime_error("it is silent");
    const ssize_t got = read(pipe, to, bytes);
    if (got <= 0) throw std::runtime_error("it has ended");
    to += got;
    bytes -= static_cast<std::size_t>(got);
  }
}

}  // namespace

void send(int pipe, const std::string& words) {
  const auto size = static_cast<std::uint32_t>(words.size());
  std::string frame(reinterpret_cast<const char*>(&size), sizeof size);
  frame += words;
  if (::send(pipe, frame.data(), frame.size(), MSG_NOSIGNAL) !=
      static_cast<ssize_t>(frame.size())) {
    throw std::runtime_error("it has ended");
  }
}

std::string receive(int pipe) {
  std::uint32_t size = 0;
  readAll(pipe, reinterpret_cast<char*>(&size), sizeof size);
  std::string words(size, '\0');
  readAll(pipe, words.data(), size);
  return words;
}

Team::Team(std::uint32_t ranks, const std::string& transport, bool checked) {
  void* shared =
      mmap(nullptr, sizeof(Board), PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
  if (shared == MAP_FAILED) throw std::bad_alloc();
  board_ = new (shared) Board;
  for (std::uint32_t r = 0; r < ranks; ++r) {
    int ends[2];
    if (socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, ends) != 0) throw std::bad_alloc();
    const pid_t pid = fork();  // this process has no threads
    if (pid == 0) {
      prctl(PR_SET_PDEATHSIG, SIGKILL);
      dup2(STDERR_FILENO, STDOUT_FILENO);  // UCX warns there, in the middle of the results
      // Not the pipes of others: each is to end with the two that it is between.
      for (const auto& member : members_) close(member.pipe);
      close(ends[0]);
      live({r, ranks, transport, checked, board_, ends[1]});
    }
    close(ends[1]);
    members_.push_back({pid, ends[0]});
  }
  try {
    std::vector<std::string> records;
    for (std::uint32_t r = 0; r < ranks; ++r) records.push_back(heard(r));
    for (const auto& record : records) tell(record);
    for (std::uint32_t r = 0; r < ranks; ++r) heard(r);
  } catch (...) {
    end();
    throw;
  }
}

Team::~Team() { end(); }

void Team::end() {
  for (const auto& member : members_) {
    try {
      send(member.pipe, kEnd);
    } catch (const std::runtime_error&) {  // it has ended already
    }
    close(member.pipe);
  }
  for (const auto& member : members_) waitpid(member.pid, nullptr, 0);
  members_.clear();
  munmap(board_, sizeof(Board));
}

std::string Team::heard(std::uint32_t rank) {
  try {
    return receive(members_[rank].pipe);
  } catch (const std::runtime_error& error) {
    throw std::runtime_error("rank " + std::to_string(rank) + ": " + error.what());
  }
}

void Team::tell(const std::string& words) {
  for (const auto& member : members_) send(member.pipe, words);
}

std::vector<double> Team::allreduce(std::uint64_t numel, std::uint32_t rounds) {
  return measured(kAllreduce, numel, rounds);
}

std::vector<double> Team::backToBack(std::uint64_t numel, std::uint32_t turns) {
  return measured(kBackToBack, numel, turns);
}

std::vector<double> Team::copies(std::uint64_t numel, std::uint32_t rounds) {
  return measured(kCopies, numel, rounds);
}

std::vector<double> Team::sums(std::uint64_t numel, std::uint32_t rounds) {
  return measured(kSums, numel, rounds);
}

std::vector<double> Team::measured(std::string_view what, std::uint64_t numel,
                                   std::uint32_t rounds) {
  tell(std::string(what) + " " + std::to_string(numel) + " " + std::to_string(rounds));
  for (std::uint32_t r = 0; r < members_.size(); ++r) heard(r);
  std::vector<double> out(rounds);
  for (std::uint32_t k = 0; k < rounds; ++k) {
    Span all = board_->spans[0][k];
    for (std::uint32_t r = 1; r < members_.size(); ++r) {
      all.begin = std::min(all.begin, board_->spans[r][k].begin);
      all.end = std::max(all.end, board_->spans[r][k].end);
    }
    out[k] = std::chrono::duration<double>(all.end - all.begin).count();
  }
  return out;
}

}  // namespace papilio::perf
