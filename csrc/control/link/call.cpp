#include "control/link/call.hpp"

#include "engine/own_sockets.hpp"

namespace papilio::control {

namespace {

constexpr Duration kConnectTime = 2500ms;

}  // namespace

Call::Call(Site& site, Target target, FrameFn on_frame, FailFn on_failure)
    : site_(site),
      target_(std::move(target)),
      on_frame_(std::move(on_frame)),
      on_failure_(std::move(on_failure)),
      timer_(site.io),
      socket_(site.io) {}

std::shared_ptr<Call> Call::start(Site& site, const Target& target, FrameFn on_frame,
                                  FailFn on_failure) {
  auto call = std::make_shared<Call>(site, target, std::move(on_frame), std::move(on_failure));
  call->after(target.delay, &Call::connect);
  return call;
}

void Call::after(Duration delay, void (Call::*action)()) {
  timer_.expires_after(delay);
  timer_.async_wait(site_.drive_lock.guarding(
      [self = shared_from_this(), action, due = timer_.expiry()](std::error_code error) {
        if (!error && !self->over_ && self->timer_.expiry() == due) (*self.*action)();
      }));
}

void Call::connect() {
  std::error_code unopened;
  socket_.open(target_.endpoint.protocol(), unopened);
  if (unopened) return fail(Failure::other, unopened.message());
  engine::makeOwnSocket(socket_.native_handle());
  after(kConnectTime, &Call::expire);
  socket_.async_connect(target_.endpoint, site_.drive_lock.guarding(std::bind_front(
                                              &Call::onConnected, shared_from_this())));
}

void Call::onConnected(std::error_code error) {
  if (over_) return;
  if (error) {
    const bool refused = error == asio::error::connection_refused;
    return fail(refused ? Failure::nobody_listens : Failure::other, error.message());
  }
  after(target_.handshake_time, &Call::expire);
  connection_ = std::make_shared<Connection>(std::move(socket_), site_.drive_lock);
  connection_->secure(site_.tls, tls::Role::dialer);
  connection_->start(std::bind_front(&Call::onFrame, this), [this](std::error_code, bool garbage) {
    if (connection_->session().foreign()) {
      return fail(Failure::other_job, "it belongs to another job");
    }
    fail(Failure::other, garbage ? "it does not use this protocol" : "it closed the connection");
  });
}

void Call::onFrame(Kind kind, ByteView body) {
  const auto self = shared_from_this();
  if (kind == Kind::secured && site_.isBarred(connection_->session().peer())) {
    fail(Failure::other, "the member there is no longer invited");
  } else if (!target_.behind || connection_->nested()) {
    on_frame_(*this, kind, body);
  } else if (kind == Kind::secured) {
    connection_->send(Kind::forward, bytesOfValue(target_.behind->value));
  } else if (kind == Kind::forwarding) {
    connection_->secure(site_.tls, tls::Role::dialer);
  } else {
    fail(Failure::other, "it does not forward");
  }
}

ConnectionPtr Call::release() {
  over_ = true;
  timer_.cancel();
  return std::exchange(connection_, nullptr);
}

void Call::cancel() {
  std::error_code ignored;
  socket_.close(ignored);
  if (const auto connection = release()) connection->close();
}

void Call::fail(Failure failure, const std::string& why) {
  const auto self = shared_from_this();
  cancel();
  on_failure_(*this, failure, why);
}

}  // namespace papilio::control
