// Runs a Resumption over whichever connection its link gives it.
#pragma once

#include "control/link/site.hpp"
#include "control/link/tcp.hpp"
#include "core/resumption.hpp"

namespace papilio::control {

class Channel {
 public:
  struct Handlers {
    std::function<void(Kind, ByteView)> on_message;
    std::function<void()> on_room;  // hasRoom() is true
    std::function<void()> on_closed;
  };
  Channel(bool odd, Handlers handlers) : state_(odd), handlers_(std::move(handlers)) {}
  Channel(const Channel&) = delete;
  Channel& operator=(const Channel&) = delete;

  const Resumption& state() const { return state_; }
  std::uint64_t propose() { return state_.propose(); }
  // Returns false if the channel has a newer connection. Otherwise, call write() next.
  bool adopt(const ConnectionPtr& connection, const LinkHello& theirs);
  // A paced connection is fastest with Reno, which never pauses to probe the path. It changes to
  // `against_loss` when lost packets keep it below its pace.
  void tune(const std::string& against_loss);
  void close();  // and drop what is retained

  void send(Kind kind, std::initializer_list<ByteView> parts);
  void write();
  bool hasRoom() const { return state_.unsentBytes() == 0; }
  void pace(double bytes_per_second);
  void flood(Duration duration);
  void tick(Time now);

  bool connected() const { return connection_ != nullptr; }
  bool relayed() const { return connection_ && connection_->nested(); }
  bool healthy(Time now) const;
  TcpState tcp() const;
  std::uint64_t delivered() const { return delivered_before_ + tcp().delivered; }
  std::uint64_t received() const {
    return received_before_ + (connection_ ? connection_->bytesRead() : 0);
  }

 private:
  void onFrame(Kind kind, ByteView body);
  void onEnd();
  void hangUp();
  void setCongestion(const std::string& name);
  void acknowledge(Time now);

  Resumption state_;
  const Handlers handlers_;
  ConnectionPtr connection_;
  std::uint64_t bytes_read_ = 0;        // as of the last tick
  std::uint64_t delivered_before_ = 0;  // by earlier connections
  std::uint64_t received_before_ = 0;
  double pace_ = 0;
  std::string against_loss_;  // empty once the connection uses it
  Time flood_until_{};
};

}  // namespace papilio::control
