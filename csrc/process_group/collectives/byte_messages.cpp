#include "process_group/collectives/byte_messages.hpp"

namespace papilio::pg {

namespace {
constexpr std::chrono::seconds kCancel{5};  // for the engine to let go of the memory
}  // namespace

void ByteMessages::send(std::size_t i, Rank to, std::int32_t tag, std::byte value, Millis timeout) {
  state_->bytes[i] = value;
  start(i, to, tag, true, timeout);
}

void ByteMessages::receive(std::size_t i, Rank from, std::int32_t tag, Millis timeout) {
  start(i, from, tag, false, timeout);
}

fault::RoundError ByteMessages::wait(std::size_t i, Clock::time_point until) {
  std::unique_lock lock(state_->mutex);
  const bool ended =
      state_->ended.wait_until(lock, until, [&] { return state_->errors[i].has_value(); });
  if (ended) return *state_->errors[i];
  fault::RoundError late;
  late.kind = fault::ErrorKind::deadline_exceeded;
  return late;
}

void ByteMessages::start(std::size_t i, Rank peer, std::int32_t tag, bool sends, Millis timeout) {
  engine::MessageRequest request;
  request.sends = sends;
  request.peer = peer;
  request.tag = tag;
  request.data = &state_->bytes[i];
  request.bytes = 1;
  request.shape.kind = OpKind::message;
  request.shape.dtype = DType::uint8;
  request.shape.numel = 1;
  seqs_[i] = group_->submit(request, timeout, [state = state_, i](const auto& completion) {
    std::lock_guard lock(state->mutex);
    state->errors[i] = completion.error;
    state->ended.notify_all();
  });
}

void ByteMessages::cancelOpen() {
  for (std::size_t i = 0; i < seqs_.size(); ++i) {
    if (!seqs_[i]) continue;
    if (wait(i, Clock::now()).kind != fault::ErrorKind::deadline_exceeded) continue;
    group_->cancel(*seqs_[i], fault::ErrorKind::aborted, "the caller stopped waiting");
  }
  const auto until = Clock::now() + kCancel;
  for (std::size_t i = 0; i < seqs_.size(); ++i) {
    if (seqs_[i]) wait(i, until);
  }
}

}  // namespace papilio::pg
