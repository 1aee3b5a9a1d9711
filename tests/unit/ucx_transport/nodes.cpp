#include "ucx_transport/nodes.hpp"

#include <fcntl.h>
#include <netinet/in.h>
#include <poll.h>
#include <signal.h>
#include <sys/wait.h>
#include <unistd.h>

#include <array>
#include <cstring>
#include <filesystem>
#include <random>
#include <stdexcept>

namespace papilio::ucx::testing {

void Recorder::onMessage(PeerId from, std::span<const std::byte> header,
                         std::span<const std::byte> payload) {
  ++received;
  if (keep) {
    messages.push_back({from, {header.begin(), header.end()}, {payload.begin(), payload.end()}});
  }
  current = payload;
  if (on_message) on_message();
}
void Recorder::onSendDone(SendToken token, bool ok) {
  ++done[token];
  ++finished;
  delivered[token] = ok;
  queued.erase(token);
  if (on_done) on_done(token);
}
void Recorder::onPeerError(PeerId peer, const std::string& why) { errors.emplace_back(peer, why); }

namespace {

Config overLoopback(std::uint64_t process) {
  Config out;
  out.self = ProcessId{process};
  out.net_devices = "lo";
  out.signer = signerOf(1);
  return out;
}

std::array<engine::Descriptor, 2> connectedSockets() {
  const engine::Descriptor listener(socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0));
  engine::Descriptor dialer(socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0));
  sockaddr_in address{AF_INET, 0, {htonl(INADDR_LOOPBACK)}, {}};
  auto* place = reinterpret_cast<sockaddr*>(&address);
  socklen_t size = sizeof address;
  if (bind(listener.get(), place, size) != 0 || listen(listener.get(), 1) != 0 ||
      getsockname(listener.get(), place, &size) != 0 || connect(dialer.get(), place, size) != 0) {
    throw std::runtime_error("no connection over loopback");
  }
  return {std::move(dialer),
          engine::Descriptor(accept4(listener.get(), nullptr, nullptr, SOCK_CLOEXEC))};
}

}  // namespace

Signer signerOf(unsigned job) {
  return [job](std::span<const std::byte> message) {
    const Bytes bytes = pattern(Token{}.size(), job);
    Token token{};
    for (std::size_t i = 0; i < token.size(); ++i)
      token[i] = bytes[i] ^ message[i % message.size()];
    return token;
  };
}

void Node::connect(std::uint32_t peer, Node& other) {
  transport->connect(PeerId{peer}, other.process, other.transport->localAddress());
  peers_[other.process] = PeerId{peer};
  if (process > other.process) return;
  seen.on_stream_wanted[PeerId{peer}] = [this, peer, &other] {
    if (!other.transport || !other.peers_.contains(process)) return;
    auto ends = connectedSockets();
    transport->adoptStream(PeerId{peer}, std::move(ends[0]), true);
    other.transport->adoptStream(other.peers_[process], std::move(ends[1]), false);
  };
}

Node::Node(std::uint64_t id) : Node(overLoopback(id)) {}

Node::Node(Config config) : process(config.self) {
  transport = makeTransport(std::move(config), seen);
}

bool Node::send(std::uint32_t peer, Bytes header, Bytes payload, SendToken token) {
  auto& [kept_header, kept_payload] = buffers_[token];
  kept_header = std::move(header);
  kept_payload = std::move(payload);
  const bool accepted = transport->send(PeerId{peer}, kept_header, kept_payload, token);
  accepted_ += accepted ? 1 : 0;
  return accepted;
}

std::size_t Node::open() const { return accepted_ - seen.finished - seen.queued.size(); }

double Node::stat(const std::string& name) const {
  std::map<std::string, double> all;
  transport->addStats(all);
  return all.at(name);
}

std::size_t openDescriptors() {
  std::size_t count = 0;
  for ([[maybe_unused]] const auto& entry : std::filesystem::directory_iterator("/proc/self/fd")) {
    ++count;
  }
  return count;
}

std::string hexOf(const Bytes& bytes) {
  std::string out;
  for (const auto byte : bytes) {
    std::array<char, 3> text{};
    std::snprintf(text.data(), text.size(), "%02x", static_cast<unsigned>(byte));
    out += text.data();
  }
  return out;
}

Bytes bytesOf(const std::string& hex) {
  Bytes out;
  for (std::size_t i = 0; i + 1 < hex.size(); i += 2) {
    out.push_back(static_cast<std::byte>(std::stoi(hex.substr(i, 2), nullptr, 16)));
  }
  return out;
}

namespace {

constexpr const char* kChildWord = "--papilio-child";

void writeAll(int fd, const Bytes& bytes) {
  if (write(fd, bytes.data(), bytes.size()) != static_cast<ssize_t>(bytes.size())) _exit(3);
}

[[noreturn]] void childMain(const std::string& parent_hex) {
  alarm(120);
  const Bytes parent = bytesOf(parent_hex);
  Node node(Child::kProcess);
  node.seen.keep = false;
  writeAll(STDOUT_FILENO, node.transport->localAddress());
  close(STDOUT_FILENO);
  node.transport->connect(PeerId{0}, ProcessId{1}, parent);
  node.seen.on_stream_wanted[PeerId{0}] = [&] {
    node.transport->adoptStream(PeerId{0}, engine::Descriptor(STDIN_FILENO), true);
  };
  SendToken token = 0;
  node.seen.on_done = [&](SendToken done) { node.forget(done); };
  const Bytes payload = pattern(256 * 1024, 1);
  for (;;) {
    if (!node.send(0, Bytes(64), payload, ++token)) _exit(0);
    node.transport->progress();  // also where the parent takes everything at once
    pump({&node}, [&] { return node.open() < 4 || !node.seen.errors.empty(); });
    if (!node.seen.errors.empty()) _exit(0);
  }
}

}  // namespace

Child::Child(Node& parent) {
  const std::string hex = hexOf(parent.transport->localAddress());
  std::array<int, 2> ends{};
  if (pipe2(ends.data(), O_CLOEXEC) != 0) throw std::runtime_error("pipe");
  auto stream = connectedSockets();
  const auto own = std::make_shared<engine::Descriptor>(std::move(stream[1]));
  parent.seen.on_stream_wanted[PeerId{0}] = [&parent, own] {
    parent.transport->adoptStream(PeerId{0}, std::move(*own), false);
  };
  pid_ = fork();
  if (pid_ == 0) {
    dup2(stream[0].get(), STDIN_FILENO);
    dup2(ends[1], STDOUT_FILENO);
    execl("/proc/self/exe", "ucx_transport_test", kChildWord, hex.c_str(), nullptr);
    _exit(4);
  }
  close(ends[1]);
  std::array<std::byte, 4096> buffer;
  for (ssize_t size; (size = read(ends[0], buffer.data(), buffer.size())) > 0;) {
    address_.insert(address_.end(), buffer.begin(), buffer.begin() + size);
  }
  close(ends[0]);
}

Child::~Child() {
  ::kill(pid_, SIGKILL);
  waitpid(pid_, nullptr, 0);
}

void Child::kill(int signal) {
  ::kill(pid_, signal);
  if (signal == SIGSTOP) waitpid(pid_, nullptr, WUNTRACED);  // until then it goes on reading
}

void Child::runIfAsked(int argc, char** argv) {
  if (argc == 3 && std::strcmp(argv[1], kChildWord) == 0) childMain(argv[2]);
}

}  // namespace papilio::ucx::testing
