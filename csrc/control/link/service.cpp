#include "control/link/service.hpp"

#include <stdexcept>

namespace papilio::control {

namespace {

constexpr std::size_t kMostUnread = 64 << 20;

std::size_t sizeOf(const Mailbox::Mail& mail) {
  return sizeof mail + mail.sender.size() + mail.content.size();
}

}  // namespace

void Mailbox::put(Mail mail) {
  const std::lock_guard lock(mutex_);
  if (bytes_ + sizeOf(mail) > kMostUnread) return;
  bytes_ += sizeOf(mail);
  unread_.push_back(std::move(mail));
  changed_.notify_one();
}

std::optional<Mailbox::Mail> Mailbox::take(Duration limit) {
  std::unique_lock lock(mutex_);
  changed_.wait_for(lock, limit, [this] { return closed_ || !unread_.empty(); });
  if (closed_) throw std::runtime_error("papilio: the engine of this process has been shut down");
  if (unread_.empty()) return std::nullopt;
  Mail mail = std::move(unread_.front());
  unread_.pop_front();
  bytes_ -= sizeOf(mail);
  return mail;
}

void Mailbox::close() {
  const std::lock_guard lock(mutex_);
  closed_ = true;
  changed_.notify_all();
}

}  // namespace papilio::control
