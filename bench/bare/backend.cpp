// A yardstick: what torch, the processors and their memory take for a sum of float32 that has no
// protocol, checks nothing and survives nothing. bench/bare_backends.py makes backends of it.
#include <torch/csrc/utils/pybind.h>

#include <torch/csrc/distributed/c10d/Backend.hpp>

#include "bare/lanes.hpp"
#include "engine/kernels.hpp"
#include "engine/stream_copy.hpp"

namespace papilio::bare {

namespace {

struct Done final : c10d::Work {
  bool wait(std::chrono::milliseconds) override { return true; }
};

class Bare final : public c10d::Backend {
 public:
  // `saves`: the tensor as it was, which any all-reduce must that can fail and leave it unchanged.
  Bare(int rank, int size, std::unique_ptr<Lane> lane, bool saves)
      : Backend(rank, size), lane_(std::move(lane)), saves_(saves), inputs_(size) {}

  const std::string getBackendName() const override { return "bare"; }

  c10::intrusive_ptr<c10d::Work> allreduce(std::vector<at::Tensor>& tensors,
                                           const c10d::AllreduceOptions& options) override {
    const at::Tensor& tensor = tensors.at(0);
    TORCH_CHECK_NOT_IMPLEMENTED(tensor.scalar_type() == at::kFloat && tensor.is_contiguous() &&
                                    options.reduceOp == c10d::ReduceOp::SUM,
                                "bare has sums of contiguous float32 only");
    const std::span all(static_cast<std::byte*>(tensor.data_ptr()), tensor.nbytes());
    if (saves_ && saved_.size() < all.size()) saved_.resize(all.size());
    for (std::size_t at = 0; at < all.size();) {
      const std::size_t left = all.size() - at;
      const std::size_t shard = std::min(Lane::kSlot, left / size_ / sizeof(float) * sizeof(float));
      const auto stripe = all.subspan(at, left <= kSmall ? left : shard * size_);
      if (saves_) engine::copyIntoTensor(&saved_[at], stripe, all.size());
      left <= kSmall ? sumAtOnce(stripe) : sumByShards(stripe, all.size());
      at += stripe.size();
    }
    return c10::make_intrusive<Done>();
  }

 private:
  static constexpr std::size_t kSmall = 16 * 1024;

  void sumAtOnce(std::span<std::byte> bytes) {
    lane_->put(rank_, bytes);
    sum(lane_->exchange(bytes.size(), true), bytes);
  }

  void sumByShards(std::span<std::byte> stripe, std::size_t whole) {
    const std::size_t each = stripe.size() / size_;
    const auto shard = [&](int rank) { return stripe.subspan(rank * each, each); };
    for (int to = 0; to < size_; ++to) {
      if (to != rank_) lane_->put(to, shard(to));
    }
    sum(lane_->exchange(each, false), shard(rank_));
    lane_->put(rank_, shard(rank_));
    const auto results = lane_->exchange(each, true);
    for (int from = 0; from < size_; ++from) {
      if (from != rank_) engine::copyIntoTensor(shard(from).data(), {results[from], each}, whole);
    }
  }

  void sum(std::span<const std::byte*> others, std::span<std::byte> own) {
    for (int r = 0; r < size_; ++r) inputs_[r] = {r == rank_ ? own.data() : others[r], 1.0F};
    engine::reduceWeighted(DType::float32, inputs_, own.size() / sizeof(float), {}, own.data());
  }

  std::unique_ptr<Lane> lane_;
  bool saves_;
  std::vector<engine::ReduceInput> inputs_;
  std::vector<std::byte> saved_;
};

using Made = c10::intrusive_ptr<c10d::Backend>;

}  // namespace

PYBIND11_MODULE(papilio_bare, module) {
  module.def("over_memory", [](int rank, int size, int file, bool saves) -> Made {
    return c10::make_intrusive<Bare>(rank, size, overMemory(rank, size, file), saves);
  });
  module.def("over_sockets", [](int rank, int size, const std::vector<int>& sockets) -> Made {
    return c10::make_intrusive<Bare>(rank, size, overSockets(rank, sockets), false);
  });
}

}  // namespace papilio::bare
