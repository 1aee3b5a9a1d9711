// A yardstick: what torch, the processors and their memory take for collectives that have no
// protocol, check nothing and survive nothing. bench/bare_backends.py makes backends of it.
#include <torch/csrc/utils/pybind.h>

#include <torch/csrc/distributed/c10d/Backend.hpp>

#include "bare/lanes.hpp"
#include "core/checksum.hpp"
#include "engine/kernels/kernels.hpp"
#include "engine/memory/stream_copy.hpp"

namespace papilio::bare {

namespace {

struct Done final : c10d::Work {
  bool wait(std::chrono::milliseconds) override { return true; }
};

class Bare final : public c10d::Backend {
 public:
  // `saves`: the tensor as it was, which any call must that can fail and leave it unchanged.
  Bare(int rank, int size, std::unique_ptr<Lane> lane, bool saves)
      : Backend(rank, size), lane_(std::move(lane)), saves_(saves), inputs_(size) {}

  const std::string getBackendName() const override { return "bare"; }

  c10::intrusive_ptr<c10d::Work> allreduce(std::vector<at::Tensor>& tensors,
                                           const c10d::AllreduceOptions& options) override {
    const at::Tensor& tensor = tensors.at(0);
    TORCH_CHECK_NOT_IMPLEMENTED(
        tensor.scalar_type() == at::kFloat && options.reduceOp == c10d::ReduceOp::SUM,
        "bare has sums of float32 only");
    const auto all = bytesOf(tensor);
    for (std::size_t at = 0; at < all.size();) {
      const std::size_t left = all.size() - at;
      const std::size_t shard = std::min(Lane::kSlot, left / size_ / sizeof(float) * sizeof(float));
      const auto stripe = all.subspan(at, left <= kSmall ? left : shard * size_);
      left <= kSmall ? sumAtOnce(stripe, all) : sumByShards(stripe, all);
      at += stripe.size();
    }
    return c10::make_intrusive<Done>();
  }

  c10::intrusive_ptr<c10d::Work> broadcast(std::vector<at::Tensor>& tensors,
                                           const c10d::BroadcastOptions& options) override {
    const auto all = bytesOf(tensors.at(0));
    const auto root = static_cast<std::size_t>(options.rootRank);
    for (std::size_t at = 0; at < all.size(); at += Lane::kSlot) {
      const auto part = all.subspan(at, std::min(Lane::kSlot, all.size() - at));
      if (options.rootRank == rank_) lane_->put(rank_, part);
      const auto came = lane_->exchange(part.size(), true, root);
      if (options.rootRank != rank_) deliver(part, came[root], all);
    }
    return c10::make_intrusive<Done>();
  }

  c10::intrusive_ptr<c10d::Work> alltoall_base(at::Tensor& output, at::Tensor& input,
                                               std::vector<std::int64_t>& output_sizes,
                                               std::vector<std::int64_t>& input_sizes,
                                               const c10d::AllToAllOptions&) override {
    const auto to = bytesOf(output), from = bytesOf(input);
    TORCH_CHECK_NOT_IMPLEMENTED(
        output_sizes.empty() && input_sizes.empty() && to.size() == from.size(),
        "bare exchanges parts of one size only");
    const std::size_t each = from.size() / size_;
    for (std::size_t at = 0; at < each; at += Lane::kSlot) {
      const std::size_t bytes = std::min(Lane::kSlot, each - at);
      for (int r = 0; r < size_; ++r) {
        if (r != rank_) lane_->put(r, from.subspan(r * each + at, bytes));
      }
      const auto came = lane_->exchange(bytes, false);
      for (int r = 0; r < size_; ++r) {
        engine::streamCopy(&to[r * each + at], r == rank_ ? &from[r * each + at] : came[r], bytes);
      }
    }
    return c10::make_intrusive<Done>();
  }

 private:
  static constexpr std::size_t kSmall = 16 * 1024;
  struct alignas(64) Line {
    std::array<std::byte, 64> bytes;
  };

  static std::span<std::byte> bytesOf(const at::Tensor& tensor) {
    TORCH_CHECK_NOT_IMPLEMENTED(tensor.is_contiguous(), "bare takes contiguous tensors only");
    return {static_cast<std::byte*>(tensor.data_ptr()), tensor.nbytes()};
  }

  std::byte* roomFor(std::span<const std::byte> part, std::span<const std::byte> all) {
    if (saved_.size() * sizeof(Line) < all.size()) saved_.resize(all.size() / sizeof(Line) + 1);
    return reinterpret_cast<std::byte*>(saved_.data()) + (part.data() - all.data());
  }

  void save(std::span<const std::byte> part, std::span<const std::byte> all) {
    if (saves_) engine::streamCopy(roomFor(part, all), part.data(), part.size());
  }

  void deliver(std::span<std::byte> part, const std::byte* from, std::span<const std::byte> all) {
    const std::size_t whole = all.size() * per_processor_;
    if (!saves_) return engine::copyIntoTensor(part.data(), {from, part.size()}, whole);
    replaceWithChecksum(part.data(), {from, part.size()}, roomFor(part, all),
                        engine::streamsBy(part.size()));
  }

  void sumAtOnce(std::span<std::byte> bytes, std::span<const std::byte> all) {
    save(bytes, all);
    lane_->put(rank_, bytes);
    sum(lane_->exchange(bytes.size(), true), bytes);
  }

  void sumByShards(std::span<std::byte> stripe, std::span<const std::byte> all) {
    const std::size_t each = stripe.size() / size_;
    const auto shard = [&](int rank) { return stripe.subspan(rank * each, each); };
    for (int to = 0; to < size_; ++to) {
      if (to != rank_) lane_->put(to, shard(to));
    }
    const auto pieces = lane_->exchange(each, false);
    save(shard(rank_), all);
    sum(pieces, shard(rank_));
    lane_->put(rank_, shard(rank_));
    const auto results = lane_->exchange(each, true);
    for (int from = 0; from < size_; ++from) {
      if (from != rank_) deliver(shard(from), results[from], all);
    }
  }

  void sum(std::span<const std::byte*> others, std::span<std::byte> own) {
    for (int r = 0; r < size_; ++r) inputs_[r] = {r == rank_ ? own.data() : others[r], 1.0F};
    engine::reduceWeighted(DType::float32, inputs_, own.size() / sizeof(float), {}, own.data());
  }

  std::unique_ptr<Lane> lane_;
  bool saves_;
  std::size_t per_processor_ = engine::ranksPerProcessor(size_);
  std::vector<engine::ReduceInput> inputs_;
  std::vector<Line> saved_;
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
