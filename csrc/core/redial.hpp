// When to dial for one channel of a link. This is a pure state machine.
#pragma once

#include <algorithm>

#include "core/time.hpp"

namespace papilio {

class Redial {
 public:
  enum class Path : std::uint8_t { none, relayed, direct };  // of a healthy connection
  struct Due {
    bool direct = false;
    bool relayed = false;
  };

  // One end of the link `leads`, so that both do not occupy a forwarding member at once.
  explicit Redial(bool leads) : leads_(leads) {}

  // `isolated`: this process reaches no other host, so the fault is probably its own.
  Due look(Time now, Path path, bool isolated) {
    if (since_ == kNever || path != path_) {
      // A direct call gets a head start, unless the link has needed forwarding before.
      relayed_at_ = now + (path_ == Path::relayed ? 0ms : 750ms) + (leads_ ? 0ms : 1500ms);
      since_ = direct_at_ = now;
      path_ = path;
    }
    const Due due{path != Path::direct && now >= direct_at_,
                  path == Path::none && now >= relayed_at_};
    // A dead peer cannot be told from an absent one, so calls to it must become rare.
    const Duration pause = (now - since_) / 4;
    const Duration longest = path == Path::relayed ? 60s : isolated ? 1s : 5s;
    const Duration shortest = path == Path::relayed ? 2s : 100ms;
    if (due.direct) direct_at_ = now + std::clamp(pause, shortest, longest);
    if (due.relayed) relayed_at_ = now + std::clamp<Duration>(pause, 500ms, 60s);
    return due;
  }

  // Something has changed that makes an immediate attempt worthwhile.
  void hurry() { since_ = kNever; }

 private:
  bool leads_;
  Path path_ = Path::none;
  Time since_ = kNever;
  Time direct_at_{};
  Time relayed_at_{};
};

}  // namespace papilio
