// Numbers the collectives of a backend, and collects the works of torch's coalescing blocks.
#pragma once

#include <torch/csrc/distributed/c10d/Work.hpp>

#include <atomic>
#include <map>
#include <mutex>
#include <thread>
#include <vector>

namespace papilio::pg {

using WorkPtr = c10::intrusive_ptr<c10d::Work>;

class Coalescing {
 public:
  // While one lives, what its thread issues are the parts of one call: they have one sequence
  // number and no events of their own in a profiler.
  class OneCall {
   public:
    explicit OneCall(const Coalescing& owner);
    ~OneCall();
    OneCall(const OneCall&) = delete;
    OneCall& operator=(const OneCall&) = delete;
  };
  bool inOneCall() const;

  std::uint64_t takeNumber();
  std::uint64_t lastNumber() const { return last_number_; }
  void resetNumbers() { last_number_ = 0; }

  // Each thread has its own block.
  void startBlock();
  void addToBlock(const WorkPtr& work);
  std::vector<WorkPtr> endBlock();

 private:
  struct Block {
    std::vector<WorkPtr> works;
    std::uint64_t number = 0;  // 0: no collective in it yet
  };

  std::uint64_t takeNumberInBlock();

  std::atomic<std::uint64_t> last_number_{0};
  std::mutex blocks_mutex_;
  std::map<std::thread::id, Block> blocks_;  // open coalescing blocks, by thread
  std::atomic<bool> has_blocks_{false};      // to be read without the mutex
};

}  // namespace papilio::pg
