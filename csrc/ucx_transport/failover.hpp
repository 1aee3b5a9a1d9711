// Decides whether the messages for one peer use RDMA or TCP, and delivers each exactly once when
// that changes (docs/adr/0041). This is a pure state machine: events come in, effects go out.
//
// RDMA is used after a probe has made the round trip. Its messages are numbered and retained until
// the peer acknowledges them. If acknowledgements stop, the messages are repeated over TCP, and a
// new probe waits for the fabric to recover. Meanwhile, pings over TCP distinguish a broken fabric,
// which is reported, from a stopped or dead peer, which is not.
#pragma once

#include <chrono>
#include <cstdint>
#include <set>
#include <vector>

#include "ucx_transport/message.hpp"

namespace papilio::ucx {

class Failover {
 public:
  // A stall is detected within two ticks, well before the second after which a rank can be late.
  static constexpr std::chrono::milliseconds kTick{200};
  static constexpr int kPingsBeforeReport = 25;

  enum class Action : std::uint8_t {
    send_by_rdma,
    send_by_tcp,
    free_window,  // the message must not hold back later ones while it is stuck in UCX
    complete,
    cancel,
    report_outage,
  };
  struct Effect {
    Action action;
    Message message{};
  };

  bool usesRdma() const { return state_ == State::active; }
  bool needsTicks() const { return oldestAwaited() != 0 || watchesOutage(); }
  bool hasEffects() const { return ack_due_ || !effects_.empty(); }
  // Payload bytes that were acknowledged without a repeat.
  std::uint64_t bytesByRdma() const { return bytes_by_rdma_; }

  // Requires usesRdma(). Returns the message with its number, for the caller to send.
  Message add(Message message);
  // UCX has finished with one copy of a numbered message, or has refused it.
  void onSendDone(std::uint64_t number, bool ok);
  // Returns whether the message is for the engine, which duplicates and control messages are not.
  bool onReceive(Tag tag);
  void onTick();
  void onStall();
  void onEndpointFailed();
  // Nothing more is sent or repeated.
  void retire();
  // Replaces the contents of `out`, whose memory is reused.
  void takeEffects(std::vector<Effect>& out);

 private:
  enum class State : std::uint8_t { unheard, probing, active, failed, retired };
  struct Retained {
    Message message;
    int copies = 1;  // that UCX is sending
    bool sent = false;
    bool repeated = false;
  };

  std::uint64_t oldestAwaited() const;
  bool watchesOutage() const;
  bool admit(std::uint64_t number);
  void probe();
  void repeatByTcp();
  void releaseFinished();
  void signal(Action action, Kind kind) { effects_.push_back({action, {.tag = {kind}}}); }

  State state_ = State::unheard;
  std::vector<Effect> effects_;

  std::vector<Retained> retained_;  // oldest first; the engine's window bounds it
  std::uint64_t numbered_ = 0;
  std::uint64_t acknowledged_ = 0;
  std::uint64_t awaited_at_tick_ = 0;
  std::uint64_t bytes_by_rdma_ = 0;

  std::uint64_t received_ = 0;  // all numbers up to this one have arrived
  std::set<std::uint64_t> received_ahead_;
  bool ack_due_ = false;

  int pings_answered_ = 0;  // during this outage
  bool ping_pending_ = false;
};

}  // namespace papilio::ucx
