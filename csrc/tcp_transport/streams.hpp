// The streams of this process (docs/adr/0033): how one comes to be, and which pair has one.
//
// The control plane opens and authenticates the connection. The end that was dialed sends one byte
// if it accepts the stream. From then on the stream carries every message of that side; until then,
// and if it never comes about, UCX does.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <span>
#include <string>
#include <unordered_map>
#include <utility>
#include <vector>

#include "tcp_transport/stream.hpp"

namespace papilio::tcp {

using engine::PeerId;

class Streams {
 public:
  // Brings the bytes to the peer's hear(), if it can. They stay valid.
  using Tell = std::function<void(PeerId, std::span<const std::byte>)>;

  // Socket threads start with the first stream. Throws std::system_error without a descriptor.
  Streams(engine::TransportObserver& observer, std::uint32_t max_payload, Tell tell,
          bool socket_threads = false);

  // An epoll, readable when progress() has work. Others may add to it, with null as their data.
  int eventFd() const { return events_.get(); }

  // As Transport::adoptStream(). Only the first connection between two processes counts.
  void adopt(PeerId peer, Descriptor socket, bool dialed);
  void hear(PeerId peer, std::span<const std::byte> told);

  // False: no stream carries that peer's messages.
  bool send(PeerId peer, std::span<const std::byte> header, std::span<const std::byte> payload,
            engine::SendToken token);
  bool stands(PeerId peer) const;
  bool carries(PeerId peer) const;
  // What is sent from now on takes the stream, or not; it is read either way. False: none stands.
  bool carry(PeerId peer, bool yes);
  // It carries nothing from now on, and none comes about.
  void retire(PeerId peer);
  // The same, and what is under way has failed.
  void close(PeerId peer);
  void closeAll();

  // Peers whose stream has ended while it carried their messages, and why, go to `broken`.
  std::uint32_t progress(std::vector<std::pair<PeerId, std::string>>& broken);

  // Transport::hold()
  std::shared_ptr<const void> hold(std::span<const std::byte> payload) const;
  const StreamCommons& counts() const { return commons_; }

 private:
  enum class State : std::uint8_t { none, asking, standing, over };
  struct Way {
    PeerId peer;
    State state = State::none;
    bool carries = false;
    bool retired = false;
    std::uint64_t taken = 0;    // as told
    Descriptor socket;          // before there is a stream
    std::uint32_t watched = 0;  // events
    std::unique_ptr<Stream> stream;
  };

  Way& wayTo(PeerId peer);
  bool watch(Way& way, int fd, std::uint32_t events);
  void watchStream(Way& way);
  void hearAnswer(Way& way);
  void stand(Way& way);
  void startThreads();
  void serve(Way& way, std::uint32_t events);
  void review(Way& way, std::vector<std::pair<PeerId, std::string>>& broken);
  void end(Way& way);

  Descriptor events_;
  StreamCommons commons_;
  const Tell tell_;
  bool wants_threads_;
  std::vector<PeerId> with_results_;
  std::unordered_map<PeerId, Way> ways_;         // stable addresses: the epoll has them
  std::vector<std::unique_ptr<Stream>> closed_;  // one may be in a call of the observer
};

}  // namespace papilio::tcp
