#include "process_group/collectives/first_results.hpp"

#include <algorithm>
#include <cstring>
#include <utility>

namespace papilio::pg {

// Empty where there is an output that is not one block of host memory.
std::vector<FirstResults::Memory> FirstResults::memoryOf(const std::vector<at::Tensor>& outputs) {
  std::vector<Memory> out;
  for (const auto& tensor : outputs) {
    const bool whole = tensor.defined() && tensor.layout() == at::kStrided &&
                       tensor.device().is_cpu() && tensor.is_non_overlapping_and_dense();
    if (!whole) return {};
    out.push_back({static_cast<std::byte*>(tensor.data_ptr()), tensor.nbytes()});
  }
  return out;
}

bool FirstResults::fits(const Entry& entry, const std::vector<Memory>& memory) {
  return !memory.empty() &&
         std::equal(entry.outputs.begin(), entry.outputs.end(), memory.begin(), memory.end(),
                    [](const auto& bytes, const auto& mine) { return bytes.size() == mine.bytes; });
}

engine::DoneFn FirstResults::around(const char* op, const std::vector<at::Tensor>& outputs,
                                    engine::DoneFn done) {
  std::lock_guard lock(mutex_);
  if (!wanted_) return done;
  const std::size_t at = next_++;
  auto memory = memoryOf(outputs);
  if (state_ == State::writes) {
    std::uint64_t bytes = 0;
    for (const auto& part : memory) bytes += part.bytes;
    if (!append(op, bytes) || memory.empty()) return done;
    return [self = shared_from_this(), at, memory = std::move(memory),
            done = std::move(done)](const engine::Completion& completion) {
      if (!completion.error) self->write(at, memory);
      done(completion);
    };
  }
  if (at >= entries_.size() || entries_[at].op != op) {
    state_ = State::ended;
    wanted_ = false;
    return done;
  }
  if (!fits(entries_[at], memory)) return done;
  return [outputs = entries_[at].outputs, memory = std::move(memory),
          done = std::move(done)](const engine::Completion& completion) {
    for (std::size_t i = 0; i < memory.size() && !completion.error; ++i) {
      std::memcpy(memory[i].data, outputs[i].data(), memory[i].bytes);
    }
    done(completion);
  };
}

void FirstResults::after(const char* op, std::span<const std::byte> output) {
  std::lock_guard lock(mutex_);
  if (!wanted_ || state_ != State::writes) return;
  ++next_;
  if (!append(op, output.size())) return;
  entries_.back().outputs.emplace_back(reinterpret_cast<const char*>(output.data()), output.size());
}

bool FirstResults::append(const char* op, std::uint64_t bytes) {
  entries_.push_back({op, {}});
  wanted_ = entries_.size() < kMostEntries;
  if (bytes > kMostBytes - bytes_) return false;
  bytes_ += bytes;
  return true;
}

void FirstResults::write(std::size_t at, const std::vector<Memory>& memory) {
  std::lock_guard lock(mutex_);
  if (state_ != State::writes) return;
  for (const auto& part : memory) {
    entries_[at].outputs.emplace_back(reinterpret_cast<const char*>(part.data), part.bytes);
  }
}

std::vector<FirstResults::Entry> FirstResults::entries() const {
  std::lock_guard lock(mutex_);
  return entries_;
}

void FirstResults::end() {
  std::lock_guard lock(mutex_);
  state_ = State::ended;
  wanted_ = false;
  entries_ = {};
}

void FirstResults::recall(std::vector<Entry> entries) {
  std::lock_guard lock(mutex_);
  state_ = State::recalls;
  wanted_ = true;
  next_ = 0;
  entries_ = std::move(entries);
}

std::optional<std::size_t> FirstResults::recallPosition() const {
  std::lock_guard lock(mutex_);
  return state_ == State::recalls ? std::optional(next_) : std::nullopt;
}

bool FirstResults::knows(const char* op, const std::vector<at::Tensor>& outputs) const {
  std::lock_guard lock(mutex_);
  return state_ == State::recalls && next_ < entries_.size() && entries_[next_].op == op &&
         fits(entries_[next_], memoryOf(outputs));
}

}  // namespace papilio::pg
