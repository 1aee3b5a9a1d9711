// What the first collectives of a group gave this rank, for the process that takes its place one
// day: that one runs the same script, alone until the others let it in, and gets the same values,
// among them the objects that rank 0 broadcast when the job began. Any thread.
#pragma once

#include <ATen/ATen.h>

#include <atomic>
#include <cstdint>
#include <memory>
#include <mutex>
#include <span>
#include <string>
#include <vector>

#include "engine/engine.hpp"

namespace papilio::pg {

class FirstResults : public std::enable_shared_from_this<FirstResults> {
 public:
  // One collective: its name, and the bytes of each of its outputs; none if they were too many.
  struct Entry {
    std::string op;
    std::vector<std::string> outputs;
  };

  // More than that is a model, a gradient or a long run of steps, not how a job begins.
  static constexpr std::uint64_t kMostBytes = 256 << 10;
  static constexpr std::size_t kMostEntries = 1024;

  // Is claim() to be called for the next collective? For nearly all of them it is not.
  bool wanted() const { return wanted_.load(std::memory_order_relaxed); }
  // Call it once per collective, when that is issued. Returns the index of its entry if its outputs
  // are to be recorded or recalled.
  std::optional<std::size_t> claim(const char* op, const std::vector<at::Tensor>& outputs);
  // `hosts` are the contiguous CPU tensors that the engine writes for those outputs. They stay
  // valid until `done` has run. Returns what is to run in its place.
  engine::DoneFn around(std::size_t entry, const std::vector<at::Tensor>& hosts,
                        engine::DoneFn done);
  // In place of both, for one of members that has ended well already.
  void after(const char* op, std::span<const std::byte> output);

  std::vector<Entry> entries() const;
  void end();  // nothing more is written down or given back
  // From now on collectives give what these say, one after the other. One that has other outputs
  // than it had then keeps its values; after one of another kind all do, as the script took another
  // way.
  void recall(std::vector<Entry> entries);
  // The index of the entry for the next collective, while results are recalled.
  std::optional<std::size_t> recallPosition() const;
  // Would the next one get its outputs from there?
  bool knows(const char* op, const std::vector<at::Tensor>& outputs) const;
  // The shapes of the tensors that a restarted rank has kept, because no entry holds their result.
  using Shape = std::vector<std::int64_t>;
  void miss(Shape shape);
  std::vector<Shape> takeMissed();

 private:
  enum class State : std::uint8_t { writes, recalls, ended };
  using Memory = std::vector<std::span<std::byte>>;
  bool append(const char* op, std::uint64_t bytes);  // returns whether they fit
  void exchange(std::size_t entry, const Memory& memory);

  mutable std::mutex mutex_;
  std::atomic<bool> wanted_{true};  // changed under the lock
  State state_ = State::writes;
  std::size_t next_ = 0;
  std::uint64_t bytes_ = 0;
  std::vector<Entry> entries_;
  std::vector<Shape> missed_;
};

}  // namespace papilio::pg
