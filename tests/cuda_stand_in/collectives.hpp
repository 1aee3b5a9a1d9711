// The work of NCCL's kernels. Each function runs on a stream's thread, may work in place, and
// returns early if the communicator is aborted.
#pragma once

#include <cstddef>

#include "communicator.hpp"
#include "nccl_types.hpp"

namespace stand_in::nccl {

class Reduction {
 public:
  Reduction(Type type, Op op);
  // Returns an operation that multiplies each input by the factor at that address, and adds.
  static Op premultiplied(const void* factor, Type type);
  bool isImplemented() const { return fold_ != nullptr; }
  // Combines `bytes` at `offset` of all slots, in the order of the ranks.
  void apply(const Communicator& communicator, std::size_t offset, std::byte* out,
             std::size_t bytes) const {
    fold_(communicator, op_, factor_, offset, out, bytes);
  }

 private:
  void (*fold_)(const Communicator&, Op, double, std::size_t, std::byte*, std::size_t) = nullptr;
  Op op_;
  double factor_ = 1;
};

void allReduce(Communicator& communicator, const Reduction& reduction, const std::byte* from,
               std::byte* to, std::size_t bytes);
// `each` is the size of one rank's part.
void reduceScatter(Communicator& communicator, const Reduction& reduction, const std::byte* from,
                   std::byte* to, std::size_t each);
void allGather(Communicator& communicator, const std::byte* from, std::byte* to, std::size_t each);
void broadcast(Communicator& communicator, int root, const std::byte* from, std::byte* to,
               std::size_t bytes);
void allToAll(Communicator& communicator, const std::byte* from, std::byte* to, std::size_t each);

}  // namespace stand_in::nccl
