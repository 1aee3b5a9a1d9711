#include "engine/group/call_queue.hpp"

#include <algorithm>

namespace papilio::engine {

void CallQueue::submit(Ticket ticket, const AllreduceRequest& request) {
  if (idle() && !request.combines) return collectives_.begin(std::move(ticket), request, {});
  const Seq seq = ticket.seq;
  entries_.emplace(seq, Entry{std::move(ticket), request, request.combines});
}

void CallQueue::submit(Ticket ticket, StrictRequest request) {
  if (idle()) return collectives_.begin(std::move(ticket), std::move(request));
  const Seq seq = ticket.seq;
  entries_.emplace(seq, Entry{std::move(ticket), std::move(request)});
}

void CallQueue::onCombined(Seq seq, fault::HostShare share) {
  const auto it = entries_.find(seq);
  if (it == entries_.end()) return;
  it->second.combining = false;
  it->second.share = std::move(share);
  beginReady();
}

void CallQueue::beginReady() {
  while (!idle() && !entries_.begin()->second.combining) {
    const auto node = entries_.extract(entries_.begin());
    Entry& entry = node.mapped();
    Ticket& ticket = entry.ticket;
    if (entry.cancelled != fault::ErrorKind::none) {
      fail(entry, entry.cancelled, entry.why);
    } else if (const auto* request = std::get_if<AllreduceRequest>(&entry.request)) {
      ticket.timeout =
          std::max<Duration>(ticket.timeout - (Ticket::Clock::now() - ticket.issued), 1ms);
      collectives_.begin(std::move(ticket), *request, std::move(entry.share));
    } else {
      collectives_.begin(std::move(ticket), std::get<StrictRequest>(std::move(entry.request)));
    }
  }
}

bool CallQueue::cancel(Seq seq, fault::ErrorKind kind, const std::string& text) {
  const auto it = entries_.find(seq);
  if (it == entries_.end()) return false;
  if (it->second.combining) {  // until that is over, it may write to the memory
    it->second.cancelled = kind;
    it->second.why = text;
  } else {
    fail(entries_.extract(it).mapped(), kind, text);
  }
  return true;
}

void CallQueue::abortAll(const std::string& why) {
  for (const auto& [seq, entry] : std::exchange(entries_, {}))
    fail(entry, fault::ErrorKind::aborted, why);
}

void CallQueue::fail(const Entry& entry, fault::ErrorKind kind, const std::string& text) const {
  const RoundShape shape = std::visit([](const auto& any) { return any.shape; }, entry.request);
  if (const auto* request = std::get_if<AllreduceRequest>(&entry.request)) {
    auto* tensor = static_cast<std::byte*>(request->data);
    scaleHostSums(entry.share.ranges, shape, ranks_, tensor, {0, shape.numel});
  }
  entry.ticket.fail(shape, kind, text);
}

}  // namespace papilio::engine
