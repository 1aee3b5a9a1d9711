#include "collectives.hpp"

#include <algorithm>
#include <cstdint>
#include <cstring>

#include "faults.hpp"

namespace stand_in::nccl {

namespace {

constexpr std::size_t kSlotBytes = Communicator::kSlotBytes;

template <class T>
void fold(const Communicator& communicator, Op op, double factor, std::size_t offset,
          std::byte* out, std::size_t bytes) {
  T* result = reinterpret_cast<T*>(out);
  const std::size_t count = bytes / sizeof(T);
  std::memcpy(out, communicator.slot(0) + offset, bytes);
  for (int rank = 1; rank < communicator.size(); ++rank) {
    const T* theirs = reinterpret_cast<const T*>(communicator.slot(rank) + offset);
    const auto combine = [&](auto how) {
      std::transform(result, result + count, theirs, result, how);
    };
    if (op == Op::sum || op == Op::average) combine(std::plus<T>());
    if (op == Op::product) combine(std::multiplies<T>());
    if (op == Op::max) combine([](T a, T b) { return std::max(a, b); });
    if (op == Op::min) combine([](T a, T b) { return std::min(a, b); });
  }
  for (std::size_t i = 0; op == Op::average && i < count; ++i) {
    result[i] /= static_cast<T>(communicator.size());
  }
  for (std::size_t i = 0; factor != 1 && i < count; ++i) result[i] *= static_cast<T>(factor);
  if (count > 1 && environmentHas("STAND_IN_WRONG", "nccl")) result[count / 2] += T{1};
}

// The size of a rank's share of a slot. It is a multiple of every element's size.
std::size_t shareOfSlot(const Communicator& communicator) {
  return kSlotBytes / communicator.size() / 64 * 64;
}

// torch uses each such operation at once, so the last factor is enough.
thread_local double last_factor = 1;
constexpr Op kPremultiplied{100};

}  // namespace

Op Reduction::premultiplied(const void* factor, Type type) {
  if (type == Type::half) last_factor = *static_cast<const _Float16*>(factor);
  if (type == Type::bfloat) last_factor = *static_cast<const __bf16*>(factor);
  if (type == Type::float32) last_factor = *static_cast<const float*>(factor);
  if (type == Type::float64) last_factor = *static_cast<const double*>(factor);
  return kPremultiplied;
}

Reduction::Reduction(Type type, Op op) : op_(op) {
  if (op == kPremultiplied) {
    op_ = Op::sum;
    factor_ = last_factor;
  }
  if (op_ > Op::average) return;
  if (type == Type::int8) fold_ = &fold<std::int8_t>;
  if (type == Type::uint8) fold_ = &fold<std::uint8_t>;
  if (type == Type::int32) fold_ = &fold<std::int32_t>;
  if (type == Type::int64) fold_ = &fold<std::int64_t>;
  if (type == Type::half) fold_ = &fold<_Float16>;
  if (type == Type::bfloat) fold_ = &fold<__bf16>;
  if (type == Type::float32) fold_ = &fold<float>;
  if (type == Type::float64) fold_ = &fold<double>;
}

// Each rank reduces one share of a piece and publishes it, so every sum is computed only once.
void allReduce(Communicator& communicator, const Reduction& reduction, const std::byte* from,
               std::byte* to, std::size_t bytes) {
  const std::size_t share = shareOfSlot(communicator);
  const std::size_t largest_piece = share * communicator.size();
  for (std::size_t offset = 0; offset < bytes; offset += largest_piece) {
    const std::size_t piece = std::min(largest_piece, bytes - offset);
    const auto start_of = [&](int rank) { return std::min(piece, rank * share); };
    const auto size_of = [&](int rank) { return start_of(rank + 1) - start_of(rank); };
    std::memcpy(communicator.outgoing(), from + offset, piece);
    if (!communicator.publish()) return;
    const int own = communicator.rank();
    reduction.apply(communicator, start_of(own), communicator.outgoing(), size_of(own));
    if (!communicator.publish()) return;
    for (int rank = 0; rank < communicator.size(); ++rank) {
      std::memcpy(to + offset + start_of(rank), communicator.slot(rank), size_of(rank));
    }
  }
}

// A slot holds a piece of every rank's part, so all ranks reduce in each round.
void reduceScatter(Communicator& communicator, const Reduction& reduction, const std::byte* from,
                   std::byte* to, std::size_t each) {
  const std::size_t share = shareOfSlot(communicator);
  for (std::size_t offset = 0; offset < each; offset += share) {
    const std::size_t piece = std::min(share, each - offset);
    for (int rank = 0; rank < communicator.size(); ++rank) {
      std::memcpy(communicator.outgoing() + rank * piece, from + rank * each + offset, piece);
    }
    if (!communicator.publish()) return;
    reduction.apply(communicator, communicator.rank() * piece, to + offset, piece);
  }
}

void allGather(Communicator& communicator, const std::byte* from, std::byte* to, std::size_t each) {
  for (std::size_t offset = 0; offset < each; offset += kSlotBytes) {
    const std::size_t piece = std::min(kSlotBytes, each - offset);
    std::memcpy(communicator.outgoing(), from + offset, piece);
    if (!communicator.publish()) return;
    for (int rank = 0; rank < communicator.size(); ++rank) {
      std::memcpy(to + rank * each + offset, communicator.slot(rank), piece);
    }
  }
}

void broadcast(Communicator& communicator, int root, const std::byte* from, std::byte* to,
               std::size_t bytes) {
  for (std::size_t offset = 0; offset < bytes; offset += kSlotBytes) {
    const std::size_t piece = std::min(kSlotBytes, bytes - offset);
    if (communicator.rank() == root) std::memcpy(communicator.outgoing(), from + offset, piece);
    if (!communicator.publish()) return;
    std::memcpy(to + offset, communicator.slot(root), piece);
  }
}

void allToAll(Communicator& communicator, const std::byte* from, std::byte* to, std::size_t each) {
  const std::size_t share = shareOfSlot(communicator);
  for (std::size_t offset = 0; offset < each; offset += share) {
    const std::size_t piece = std::min(share, each - offset);
    for (int rank = 0; rank < communicator.size(); ++rank) {
      std::memcpy(communicator.outgoing() + rank * piece, from + rank * each + offset, piece);
    }
    if (!communicator.publish()) return;
    for (int rank = 0; rank < communicator.size(); ++rank) {
      std::memcpy(to + rank * each + offset, communicator.slot(rank) + communicator.rank() * piece,
                  piece);
    }
  }
}

}  // namespace stand_in::nccl
