// Records the messages sent to one peer and received from it, to find those that do not arrive
// although the peer lives.
//
// Between hosts, the transport uses one connection. If that loses the same packet repeatedly, it
// waits twice as long each time (RFC 6298, 5.5). With 2 % packet loss, it therefore stalls for more
// than a second now and then, while another connection between the same hosts continues.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <vector>

#include "core/time.hpp"
#include "core/wire.hpp"
#include "engine/control_plane.hpp"

namespace papilio::engine {

class TransportLog {
 public:
  void onSent(Time now, const EncodedHeader& header) {
    if (last_.size() < kMost) last_.emplace_back();
    last_[gave_++ % kMost] = {now, header};
  }
  void onReceived() { ++came_; }
  std::uint64_t messages() const { return came_; }
  std::uint64_t given() const { return gave_; }

  // Headers of what the peer should have by now and has not, oldest first, by its own note. Empty
  // as long as data moves there, and when nothing came since the last detour: then it is not that
  // connection alone.
  std::vector<EncodedHeader> lacking(Time now, const TransportNote& theirs) {
    const std::uint64_t known = std::min(theirs.messages, gave_);
    written_off_ = std::min(written_off_, gave_ - known);  // some have come after all
    const std::uint64_t missing = gave_ - known - written_off_;
    const std::uint64_t first = gave_ - std::min<std::uint64_t>(missing, last_.size());
    if (missing == 0 || theirs.messages == tried_at_) return {};
    if (theirs.quiet < kStall || now - last_[first % kMost].when < kStall) return {};
    std::vector<EncodedHeader> out;
    for (std::uint64_t k = first; k < gave_; ++k) out.push_back(last_[k % kMost].header);
    return out;
  }

  // That went another way, and is not expected any more.
  void onDetoured(const TransportNote& theirs) {
    tried_at_ = theirs.messages;
    written_off_ = gave_ - std::min(theirs.messages, gave_);
  }

  // Long beside what a chunk takes on any link that is worth using, short beside the second that is
  // the least that a late peer is granted.
  static constexpr Duration kStall = 250ms;
  static constexpr std::size_t kMost = 32;  // credits let hardly more be on its way

 private:
  struct Given {
    Time when;
    EncodedHeader header;
  };
  std::vector<Given> last_;  // ring, by number
  std::uint64_t gave_ = 0;
  std::uint64_t written_off_ = 0;  // of these
  std::uint64_t tried_at_ = ~std::uint64_t{0};
  std::uint64_t came_ = 0;
};

}  // namespace papilio::engine
