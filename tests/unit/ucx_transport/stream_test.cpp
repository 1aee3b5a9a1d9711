// One stream, with the test at the other end of its connection.
#include "tcp_transport/stream.hpp"

#include <fcntl.h>
#include <gtest/gtest.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <netinet/in.h>
#include <poll.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/syscall.h>

#include <algorithm>
#include <csignal>
#include <deque>
#include <thread>

#include "ucx_transport/nodes.hpp"

namespace papilio::ucx::testing {
namespace {

using engine::Descriptor;
using tcp::Stream;
using tcp::StreamCommons;

constexpr std::uint32_t kChunk = 256 * 1024;

// The format, written down a second time.
Bytes frame(const Bytes& header, const Bytes& payload, std::uint64_t taken = 0) {
  Bytes out;
  const auto put = [&](std::uint64_t value, int bytes) {
    for (int i = 0; i < bytes; ++i) out.push_back(static_cast<std::byte>(value >> (8 * i)));
  };
  put(header.size(), 4);
  put(payload.size(), 4);
  put(taken, 8);
  out.insert(out.end(), header.begin(), header.end());
  out.insert(out.end(), payload.begin(), payload.end());
  return out;
}

bool awaits(int fd, short events) {
  pollfd one{fd, events, 0};
  return poll(&one, 1, 20'000) == 1;
}

struct Wire {
  Recorder seen;
  StreamCommons commons{seen, kChunk};
  Descriptor far;
  std::optional<Stream> stream;
  const Bytes header = pattern(64, 1);
  std::deque<Bytes> payloads;  // by token
  Bytes expected;

  static constexpr int kFarRoom = 64 << 10;
  // `room`: in the sender's socket, and then kFarRoom in the other; 0: as the kernel likes.
  explicit Wire(int room = 0) {
    const Descriptor listener(socket(AF_INET, SOCK_STREAM, 0));
    sockaddr_in address{AF_INET, 0, {htonl(INADDR_LOOPBACK)}, {}};
    auto* any = reinterpret_cast<sockaddr*>(&address);
    socklen_t size = sizeof address;
    if (room != 0) setsockopt(listener.get(), SOL_SOCKET, SO_RCVBUF, &kFarRoom, sizeof kFarRoom);
    EXPECT_EQ(bind(listener.get(), any, size), 0);
    EXPECT_EQ(listen(listener.get(), 1), 0);
    EXPECT_EQ(getsockname(listener.get(), any, &size), 0);
    Descriptor near(socket(AF_INET, SOCK_STREAM, 0));
    if (room != 0) setsockopt(near.get(), SOL_SOCKET, SO_SNDBUF, &room, sizeof room);
    EXPECT_EQ(connect(near.get(), any, size), 0);
    far = Descriptor(accept(listener.get(), nullptr, nullptr));
    fcntl(near.get(), F_SETFL, O_NONBLOCK);
    stream.emplace(std::move(near), PeerId{3}, commons);
    // Memory that is said to be free is used at once.
    seen.on_done = [this](SendToken token) { std::ranges::fill(payloads[token], std::byte{0}); };
  }

  void send(std::size_t bytes) {
    const Bytes& payload = payloads.emplace_back(pattern(bytes, payloads.size()));
    const Bytes whole = frame(header, payload);
    expected.insert(expected.end(), whole.begin(), whole.end());
    stream->send(header, payload, payloads.size() - 1);
  }

  bool getsWhatWasSent() {
    Bytes got(expected.size());
    for (std::size_t have = 0; have < got.size();) {
      stream->write();
      std::array<pollfd, 2> both{{{far.get(), POLLIN, 0}, {stream->fd(), POLLOUT, 0}}};
      if (poll(both.data(), stream->waitsForRoom() ? 2 : 1, 20'000) <= 0) return false;
      if (both[0].revents == 0) continue;
      const ssize_t more = recv(far.get(), got.data() + have, got.size() - have, 0);
      if (more <= 0) return false;
      have += more;
    }
    return got == std::exchange(expected, {});
  }

  // In pieces of that size, each of which the stream reads by itself.
  void say(const Bytes& bytes, std::size_t piece = 4096) {
    for (std::size_t at = 0; at < bytes.size() && !stream->ended(); at += piece) {
      const std::size_t size = std::min(piece, bytes.size() - at);
      ASSERT_EQ(::send(far.get(), bytes.data() + at, size, MSG_NOSIGNAL), size);
      ASSERT_TRUE(awaits(stream->fd(), POLLIN));
      for (pollfd more{stream->fd(), POLLIN, 0}; !stream->ended() && poll(&more, 1, 0) == 1;) {
        stream->read();
      }
    }
  }

  void reset() {
    const linger at_once{1, 0};
    setsockopt(far.get(), SOL_SOCKET, SO_LINGER, &at_once, sizeof at_once);
    far = {};
    ASSERT_TRUE(awaits(stream->fd(), 0));
  }
};

TEST(Stream, WhatIsLentIsNotFreeBeforeTheReceiverSaysSo) {
  Wire wire;
  for (int i = 0; i < 3; ++i) wire.send(kChunk);
  ASSERT_TRUE(wire.getsWhatWasSent());
  EXPECT_EQ(wire.seen.queued, (std::set<SendToken>{0, 1, 2}));
  wire.say(frame(wire.header, {}, 2));
  EXPECT_EQ(wire.seen.queued, std::set<SendToken>{2});
  wire.stream->onTaken(3);
  EXPECT_EQ(wire.seen.delivered, (std::map<SendToken, bool>{{0, true}, {1, true}, {2, true}}));
  EXPECT_EQ(wire.commons.lent_now, 0u);
}

// Why it must not be: this is what the test above would see.
TEST(Stream, TheKernelReadsWhatIsLentWhereItLies) {
  Wire wire(1 << 20);
  wire.send(kChunk);
  ASSERT_EQ(wire.seen.queued.size(), 1u);
  wire.payloads[0][kChunk / 2] ^= std::byte{1};
  EXPECT_FALSE(wire.getsWhatWasSent());
}

TEST(Stream, AReceiverThatSaysNothingGetsCopies) {
  Wire wire;
  for (int i = 0; i < 20; ++i) wire.send(kChunk);
  ASSERT_TRUE(wire.getsWhatWasSent());
  EXPECT_EQ(wire.commons.lent, 2u << 20);
  EXPECT_EQ(wire.seen.finished, 12u);
}

TEST(Stream, AllReceiversTogetherKeepABoundedAmount) {
  Wire wire;
  wire.commons.lent_now = (16u << 20) - kChunk;
  for (int i = 0; i < 3; ++i) wire.send(kChunk);
  ASSERT_TRUE(wire.getsWhatWasSent());
  EXPECT_EQ(wire.commons.lent, kChunk);
}

TEST(Stream, ASocketWithLittleRoomTakesEverythingInPieces) {
  Wire wire(70'000);
  for (const std::size_t size : {kChunk, 0u, 1u, kChunk - 1, 70'001u, 131'073u, kChunk}) {
    wire.send(size);
  }
  ASSERT_TRUE(wire.stream->waitsForRoom());
  EXPECT_TRUE(wire.getsWhatWasSent());
  EXPECT_EQ(wire.seen.queued.size(), 4u);
}

TEST(Stream, MessagesAreWholeHoweverTheyAreCut) {
  for (const std::size_t piece : {1u, 15u, 17u, 81u, 8191u, 8193u, 30'000u}) {
    Wire wire;
    std::vector<std::size_t> sizes{0, 1, 300, 0, 7};
    if (piece > 1000) sizes.insert(sizes.end(), {8111, 8112, 8113, kChunk, 5, 65'536, 65'535});
    Bytes all;
    for (std::size_t k = 0; k < sizes.size(); ++k) {
      const Bytes one = frame(pattern(kMaxEncodedHeader - k, k), pattern(sizes[k], k + 50));
      all.insert(all.end(), one.begin(), one.end());
    }
    wire.say(all, piece);
    ASSERT_EQ(wire.seen.messages.size(), sizes.size()) << piece;
    for (std::size_t k = 0; k < sizes.size(); ++k) {
      EXPECT_EQ(wire.seen.messages[k].from, PeerId{3});
      EXPECT_EQ(wire.seen.messages[k].header, pattern(kMaxEncodedHeader - k, k));
      EXPECT_EQ(wire.seen.messages[k].payload, pattern(sizes[k], k + 50));
    }
  }
}

TEST(Stream, WhatNoStreamWritesEndsIt) {
  const Bytes header(64);
  for (const Bytes& bad : {frame(Bytes(kMaxEncodedHeader + 1), {}),
                           frame(header, Bytes(kChunk + 1)), frame(header, {}, 2)}) {
    Wire wire;
    wire.send(kChunk);
    ASSERT_TRUE(wire.getsWhatWasSent());
    wire.say(bad);
    EXPECT_TRUE(wire.stream->ended());
    EXPECT_EQ(wire.stream->why(), "the peer sent a malformed message");
    EXPECT_EQ(wire.seen.received, 0u);
    EXPECT_EQ(wire.seen.finished, 0u);
    wire.stream->close();
    EXPECT_EQ(wire.seen.delivered, (std::map<SendToken, bool>{{0, false}}));
  }
}

TEST(Stream, HalfAMessageIsNone) {
  Wire wire;
  Bytes most = frame(wire.header, pattern(kChunk, 1));
  most.pop_back();
  wire.say(most);
  wire.reset();
  wire.stream->read();
  EXPECT_TRUE(wire.stream->ended());
  EXPECT_EQ(wire.seen.received, 0u);
}

TEST(Stream, WhatCameBeforeAResetIsReadThoughASendFails) {
  Wire wire;
  const Bytes last = frame(wire.header, pattern(100, 2));
  ASSERT_EQ(::send(wire.far.get(), last.data(), last.size(), 0), last.size());
  wire.reset();
  wire.send(kChunk);
  EXPECT_FALSE(wire.stream->why().empty());
  for (int i = 0; i < 3 && !wire.stream->ended(); ++i) wire.stream->read();
  EXPECT_TRUE(wire.stream->ended());
  EXPECT_EQ(wire.seen.received, 1u);
}

volatile std::sig_atomic_t pipe_signals = 0;

TEST(Lender, AClosedConnectionRaisesNoSignal) {
  pipe_signals = 0;
  const auto before = std::signal(SIGPIPE, [](int) { pipe_signals = pipe_signals + 1; });
  Wire wire;
  wire.reset();
  ASSERT_TRUE(wire.commons.lender.works());
  const Bytes payload(kChunk);
  EXPECT_EQ(wire.commons.lender.lend(wire.stream->fd(), payload), -1);
  EXPECT_EQ(wire.commons.lender.lend(wire.stream->fd(), payload), -1);
  EXPECT_EQ(errno, EPIPE);
  EXPECT_EQ(pipe_signals, 0);
  EXPECT_TRUE(wire.commons.lender.works()) << "for the others";
  EXPECT_EQ(write(wire.stream->fd(), payload.data(), 1), -1);
  EXPECT_EQ(pipe_signals, 1) << "the program gets its own";
  std::signal(SIGPIPE, before);
}

// For the calling thread, as the sandbox of a container would.
void forbid(std::uint32_t call) {
  std::array<sock_filter, 4> rules{{BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(seccomp_data, nr)),
                                    BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, call, 0, 1),
                                    BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ERRNO | EPERM),
                                    BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW)}};
  const sock_fprog program{rules.size(), rules.data()};
  ASSERT_EQ(prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0), 0);
  ASSERT_EQ(prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &program), 0);
}

TEST(Lender, WhereItIsForbiddenPayloadsAreCopied) {
  for (const std::uint32_t call : {SYS_vmsplice, SYS_splice, SYS_pipe2}) {
    Wire wire;
    std::thread([&] {
      forbid(call);
      for (int i = 0; i < 3; ++i) wire.send(kChunk);
      EXPECT_TRUE(wire.getsWhatWasSent()) << call;
    }).join();
    EXPECT_FALSE(wire.commons.lender.works());
    EXPECT_EQ(wire.seen.done.count(2), 1u);
  }
}

}  // namespace
}  // namespace papilio::ucx::testing
