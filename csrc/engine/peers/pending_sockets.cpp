#include "engine/peers/pending_sockets.hpp"

#include <algorithm>
#include <utility>

#include "engine/control_plane.hpp"

namespace papilio::engine {

bool PendingSockets::request(Time now, std::uint64_t key, std::promise<Descriptor> promise) {
  const auto found = std::ranges::find(entries_, key, &Entry::key);
  if (found == entries_.end()) {
    add({.key = key, .since = now, .promise = std::move(promise)});
    return true;
  }
  if (found->socket) {
    promise.set_value(std::move(found->socket));
    entries_.erase(found);
  }
  return false;
}

void PendingSockets::onSocket(Time now, std::uint64_t key, Descriptor socket) {
  const auto found = std::ranges::find(entries_, key, &Entry::key);
  if (found != entries_.end()) {
    auto promise = std::move(found->promise);
    entries_.erase(found);
    if (promise) return promise->set_value(std::move(socket));
  }
  add({.key = key, .since = now, .socket = std::move(socket)});
}

std::vector<std::uint64_t> PendingSockets::requestedKeys() const {
  std::vector<std::uint64_t> keys;
  for (const Entry& entry : entries_) {
    if (entry.promise) keys.push_back(entry.key);
  }
  return keys;
}

void PendingSockets::dropExpired(Time now) {
  while (!entries_.empty() && now - entries_.front().since >= kSocketLimit) entries_.pop_front();
}

void PendingSockets::add(Entry entry) {
  if (entries_.size() == kMaxEntries) entries_.pop_front();
  entries_.push_back(std::move(entry));
}

}  // namespace papilio::engine
