#include "process_group/collectives/first_results.hpp"

#include <algorithm>
#include <utility>

namespace papilio::pg {

namespace {

bool areDense(const std::vector<at::Tensor>& outputs) {
  return !outputs.empty() && std::ranges::all_of(outputs, [](const at::Tensor& tensor) {
    return tensor.defined() && tensor.layout() == at::kStrided;
  });
}

bool fitsEntry(const FirstResults::Entry& entry, const std::vector<at::Tensor>& outputs) {
  return areDense(outputs) &&
         std::ranges::equal(entry.outputs, outputs, [](const auto& bytes, const auto& tensor) {
           return bytes.size() == tensor.nbytes();
         });
}

}  // namespace

std::optional<std::size_t> FirstResults::claim(const char* op,
                                               const std::vector<at::Tensor>& outputs) {
  std::lock_guard lock(mutex_);
  if (!wanted_) return std::nullopt;
  const std::size_t at = next_++;
  if (state_ == State::writes) {
    const bool dense = areDense(outputs);
    std::uint64_t bytes = 0;
    for (const auto& tensor : outputs) bytes += dense ? tensor.nbytes() : 0;
    return append(op, bytes) && dense ? std::optional(at) : std::nullopt;
  }
  if (at >= entries_.size() || entries_[at].op != op) {
    state_ = State::ended;
    wanted_ = false;
    return std::nullopt;
  }
  return fitsEntry(entries_[at], outputs) ? std::optional(at) : std::nullopt;
}

engine::DoneFn FirstResults::around(std::size_t entry, const std::vector<at::Tensor>& hosts,
                                    engine::DoneFn done) {
  Memory memory;
  for (const auto& host : hosts) {
    if (!host.defined() || !host.is_cpu()) return done;  // the call has failed before its copy
    memory.emplace_back(static_cast<std::byte*>(host.data_ptr()), host.nbytes());
  }
  return [self = shared_from_this(), entry, memory = std::move(memory),
          done = std::move(done)](const engine::Completion& completion) mutable {
    if (!completion.error) self->exchange(entry, memory);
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

// An entry that has outputs is recalled, and an empty one is recorded.
void FirstResults::exchange(std::size_t entry, const Memory& memory) {
  std::lock_guard lock(mutex_);
  if (entry >= entries_.size()) return;  // end() was called meanwhile
  auto& outputs = entries_[entry].outputs;
  for (std::size_t i = 0; i < memory.size(); ++i) {
    auto* data = reinterpret_cast<char*>(memory[i].data());
    if (i < outputs.size()) {
      outputs[i].copy(data, memory[i].size());
    } else {
      outputs.emplace_back(data, memory[i].size());
    }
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
         fitsEntry(entries_[next_], outputs);
}

void FirstResults::miss(Shape shape) {
  std::lock_guard lock(mutex_);
  if (!std::ranges::contains(missed_, shape)) missed_.push_back(std::move(shape));
}

std::vector<FirstResults::Shape> FirstResults::takeMissed() {
  std::lock_guard lock(mutex_);
  return std::exchange(missed_, {});
}

}  // namespace papilio::pg
