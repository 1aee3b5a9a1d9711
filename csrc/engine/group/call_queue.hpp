// Collectives begin in the order of their calls, and some only when the ranks of this host have
// combined their data (docs/adr/0012).
#pragma once

#include <map>
#include <optional>
#include <string>
#include <variant>

#include "engine/group/collectives.hpp"

namespace papilio::engine {

class CallQueue {
 public:
  CallQueue(Collectives& collectives, std::uint32_t ranks)
      : collectives_(collectives), ranks_(ranks) {}

  void submit(Ticket ticket, const AllreduceRequest& request);
  void submit(Ticket ticket, StrictRequest request);
  void onCombined(Seq seq, fault::HostShare share);
  // False: it does not wait here.
  bool cancel(Seq seq, fault::ErrorKind kind, const std::string& text);
  void abortAll(const std::string& why);
  bool idle() const { return entries_.empty(); }

 private:
  struct Entry {
    Ticket ticket;
    std::variant<AllreduceRequest, StrictRequest> request;
    bool combining = false;
    fault::HostShare share{};
    fault::ErrorKind cancelled = fault::ErrorKind::none;  // meanwhile, and why
    std::string why{};
  };
  void beginReady();
  void fail(const Entry& entry, fault::ErrorKind kind, const std::string& text) const;

  Collectives& collectives_;
  std::uint32_t ranks_;
  std::map<Seq, Entry> entries_;
};

}  // namespace papilio::engine
