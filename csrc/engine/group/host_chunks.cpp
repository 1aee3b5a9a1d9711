#include "engine/group/host_chunks.hpp"

#include <array>
#include <cmath>
#include <cstring>
#include <new>
#include <stdexcept>
#include <utility>

#include "core/kinds.hpp"
#include "engine/kernels/kernels.hpp"
#include "engine/memory/stream_copy.hpp"
#include "engine/validation/clipping.hpp"

namespace papilio::engine {

namespace {

ErrorFeedback::Source sourceOf(const Call& call, ChunkIndex chunk) {
  return {call.original,  &call.shape, chunk, call.output(chunk), call.layout.range(chunk).size(),
          call.ticket.seq};
}

bool hasResidual(const Call& call, ChunkIndex chunk) {
  return ErrorFeedback::applies(
      codecFor(call.shape.codec, call.layout.elementSize(), call.layout.range(chunk).size()));
}

// `whole`: as in copyIntoTensor().
void decodeInto(const Call& call, ChunkIndex chunk, const std::byte* payload, std::uint64_t whole) {
  if (call.shape.codec == Codec::raw) {
    const std::span bytes(payload, call.layout.bytes(chunk));
    return copyIntoTensor(call.output(chunk), bytes, whole);
  }
  decode(call.shape.codec, call.shape.dtype, payload, call.layout.range(chunk).size(),
         call.output(chunk));
}

bool isNonFinite(const Reduction& job, std::size_t input) {
  const RoundShape& shape = job.shape;
  const CodedInput& one = job.inputs[input];
  return one.coded ? codedNonFinite(shape.codec, shape.dtype, one.data, job.numel)
                   : hasNonFinite(shape.dtype, one.data, job.numel);
}

void verifyInputs(Reduction& job) {
  for (Unchecked& each : job.unchecked) {
    each.intact = checksum({job.inputs[each.input].data, job.payload_bytes}) == each.expected;
  }
}

// SUM is the mean times `size`, rounded to the nearest integer. AVG is the mean, rounded towards
// zero like that of all ranks. Only the result wraps around, because a sum that has wrapped would
// give a wrong mean.
template <class T>
void scaleIntegers(const Reduction& job, std::uint32_t size, std::byte* out) {
  __extension__ using Wide = __int128;
  const auto contributors = static_cast<Wide>(job.inputs.size());
  for (std::uint64_t i = 0; i < job.numel; ++i) {
    Wide sum = 0;
    for (const CodedInput& input : job.inputs) sum += reinterpret_cast<const T*>(input.data)[i];
    if (job.shape.op == ReduceOp::sum)
      sum = sum * size + (sum < 0 ? -contributors : contributors) / 2;
    reinterpret_cast<T*>(out)[i] = static_cast<T>(sum / contributors);
  }
}

// Returns false for any reduction other than an integer SUM or AVG that lacks a rank.
bool scaleIncompleteSum(const Reduction& job, std::uint32_t size, std::byte* out) {
  const bool linear = job.shape.op == ReduceOp::sum || job.shape.op == ReduceOp::avg;
  if (!linear || job.inputs.size() == size) return false;
  switch (job.shape.dtype) {
    case DType::int8: scaleIntegers<std::int8_t>(job, size, out); return true;
    case DType::uint8: scaleIntegers<std::uint8_t>(job, size, out); return true;
    case DType::int16: scaleIntegers<std::int16_t>(job, size, out); return true;
    case DType::uint16: scaleIntegers<std::uint16_t>(job, size, out); return true;
    case DType::int32: scaleIntegers<std::int32_t>(job, size, out); return true;
    case DType::uint32: scaleIntegers<std::uint32_t>(job, size, out); return true;
    case DType::int64: scaleIntegers<std::int64_t>(job, size, out); return true;
    case DType::uint64: scaleIntegers<std::uint64_t>(job, size, out); return true;
    default: return false;
  }
}

}  // namespace

KeptChunk HostChunks::stage(Call& call, ChunkIndex chunk) {
  const Layout& layout = call.layout;
  BlockPool& pool = group_.host.pool();
  if (call.shape.codec == Codec::raw) {
    KeptChunk out = copier_.stage({call.input(chunk), layout.bytes(chunk)});
    // What is sent can bring back what replace() overwrites.
    if (out.block && group_.checksums() && out.block.size() >= kWorthHolding && pool.hasRoom()) {
      buffers_.keepOwn(call.ticket.seq, chunk, out);
    }
    return out;
  }
  KeptChunk out{pool.tryAllocate(static_cast<std::uint32_t>(layout.payload(chunk)))};
  if (!out.block) return out;
  if (hasResidual(call, chunk)) {
    feedback_.encode(sourceOf(call, chunk), out.block.data());
    call.encoded.insert(chunk);
  } else {
    encode(call.shape.codec, call.shape.dtype, call.input(chunk), layout.range(chunk).size(),
           out.block.data());
  }
  if (group_.checksums()) out.checksum = checksum(out.block.view());
  return out;
}

void HostChunks::reduce(Reduction& job) {
  if (job.inputs.empty()) return;
  job.result.block = group_.host.pool().allocate(job.payload_bytes);
  averages(job.shape) ? averageFinite(job) : reduceExactly(job);
}

// Once more without those who have a NaN or an infinity, where they are left out.
void HostChunks::averageFinite(Reduction& job) {
  if (job.shape.clipped) return averageClipped(job);
  // The reducer has a wider accumulator, and it alone can tell whether NaNs are a minority.
  if (job.partial()) return average(job, &job.unusable);
  bool seen = false;
  average(job, job.dropsNonFinite() ? &seen : nullptr);
  if (!seen || !job.damaged().empty()) return;
  std::vector<std::size_t> nonfinite;
  for (std::size_t k = 0; k < job.inputs.size(); ++k) {
    if (isNonFinite(job, k)) nonfinite.push_back(k);
  }
  if (job.leaveOut(nonfinite)) average(job, nullptr);
}

void HostChunks::averageClipped(Reduction& job) {
  verifyInputs(job);  // damage on the way must not be held against the sender
  if (!job.damaged().empty()) return;
  job.unchecked.clear();
  const ClipRule plain;
  const ClipRule& rule = job.clipping != nullptr ? job.clipping->rule() : plain;
  const auto factors = rule.factors(job.ranks, measureAndRetain(job));
  for (std::size_t k = factors.size(); k-- > 0;) {
    if (const float factor = factors[k].value_or(0); factor > 0) {
      job.inputs[k].weight = factor;
    } else if (!factors[k] && job.inputs.size() > 1) {
      job.remove(k);
      ++job.left_out;
    } else {  // a weight of zero would let a NaN through
      zeros_.resize(job.numel * elementSize(job.shape.dtype));
      job.inputs[k] = {zeros_.data(), 1.0F, false};
    }
  }
  average(job, nullptr);
}

// Returns the norm of each input.
std::vector<double> HostChunks::measureAndRetain(const Reduction& job) {
  const RoundShape& shape = job.shape;
  const std::size_t bytes = job.numel * elementSize(shape.dtype);
  std::vector<double> norms;
  for (std::size_t k = 0; k < job.inputs.size(); ++k) {
    const std::byte* elements = job.inputs[k].data;
    if (job.inputs[k].coded && shape.codec != Codec::raw) {
      decoded_.resize(bytes);
      decode(shape.codec, shape.dtype, elements, job.numel, decoded_.data());
      elements = decoded_.data();
    }
    norms.push_back(std::sqrt(sumSquares(shape.dtype, elements, job.numel)));
    if (job.clipping != nullptr && job.clipping->retained().contains(job.ranks[k])) {
      job.clipping->retain({job.ranks[k], job.start, {elements, elements + bytes}});
    }
  }
  if (job.clipping != nullptr) {
    (job.clipping->retained() - job.senders()).forEach([&](Rank rank) {
      job.clipping->retain({rank, job.start, std::vector<std::byte>(bytes)});
    });
  }
  return norms;
}

// Contributions are decoded on the way; this rank's own comes from its tensor, with all its digits.
// The result is encoded once: everybody, this rank included, takes what it decodes to.
void HostChunks::average(Reduction& job, bool* nonfinite) {
  const RoundShape& shape = job.shape;
  std::byte* out = job.result.block.data();
  if (group_.checksums() && shape.codec == Codec::raw) {
    if (job.output != nullptr) return averageInTensor(job, nonfinite);
    job.result.checksum = reduceChecked(shape.dtype, job.inputs, job.numel, job.factor(),
                                        job.unchecked, {out}, nonfinite);
    return;
  }
  const Codec form = codecFor(shape.codec, elementSize(shape.dtype), job.numel);
  if (ErrorFeedback::appliesToSums(form) && job.tensor != nullptr) {
    averageWithFeedback(job, nonfinite);
  } else {
    reduceCoded(shape.codec, shape.dtype, job.inputs, job.numel, job.factor(), out, nonfinite);
  }
  if (group_.checksums()) job.result.checksum = checksum(job.result.block.view());
}

// What is rounded off of this sum enters the next one that this rank makes of the chunk.
void HostChunks::averageWithFeedback(Reduction& job, bool* nonfinite) {
  const RoundShape& shape = job.shape;
  unrounded_.resize(job.numel * elementSize(shape.dtype));
  reduceToElements(shape.codec, shape.dtype, job.inputs, job.numel, job.factor(),
                   unrounded_.data());
  const bool bad = hasNonFinite(shape.dtype, unrounded_.data(), job.numel);
  if (nonfinite != nullptr) *nonfinite = bad;
  using Role = ErrorFeedback::Role;
  const ErrorFeedback::Source source{.tensor = job.tensor,
                                     .shape = &shape,
                                     .chunk = fault::protocol::chunkOf(job.key.chunk),
                                     .data = unrounded_.data(),
                                     .numel = job.numel,
                                     .seq = job.key.seq,
                                     .role = job.partial() ? Role::relay : Role::reducer};
  feedback_.encode(source, job.result.block.data());
  if (!bad) feedback_.onCounted(source);
}

// The loop replaces this rank's contribution with the sum, and saves the contribution. It is needed
// again if an input proves corrupted or not finite, and for the norms.
void HostChunks::averageInTensor(Reduction& job, bool* nonfinite) {
  std::byte* const saved = roomToSave();
  SumPlaces to{job.output, {job.result.block.data(), copier_.wayOfSums()}};
  if (!std::exchange(job.result.in_tensor, true)) to.before = {saved};
  job.result.checksum = reduceChecked(job.shape.dtype, job.inputs, job.numel, job.factor(),
                                      job.unchecked, to, nonfinite);
  for (CodedInput& input : job.inputs) {
    if (input.data == job.output) input.data = saved;
  }
  if (!job.damaged().empty()) std::memcpy(job.output, saved, job.payload_bytes);
}

// One for all chunks, so it stays in the caches. In the middle of a page: blocks begin at one,
// large tensors just behind it, and copies between what lies like that are slow
// (core/checksum_loops.cpp).
std::byte* HostChunks::roomToSave() {
  constexpr std::size_t kPage = 4096;
  if (!saved_) {
    saved_.reset(static_cast<std::byte*>(std::aligned_alloc(kPage, BlockPool::kLargest + kPage)));
    if (!saved_) throw std::bad_alloc();
  }
  return saved_.get() + kPage / 2;
}

// What is no average of floats: counts, flags, extremes, and what is moved as it is.
void HostChunks::reduceExactly(Reduction& job) {
  const RoundShape& shape = job.shape;
  std::byte* out = job.result.block.data();
  const std::size_t bytes = job.payload_bytes;
  verifyInputs(job);
  if (!sums(shape.kind)) {  // one gives it
    job.result.checksum = copier_.copyForOthers(out, {job.inputs[0].data, bytes});
    return;
  }
  // Counts scale like floating-point sums, so a loss that is divided by a count keeps its scale. In
  // other reductions, the next rank substitutes for an absent one.
  const std::uint32_t size = group_.config.size;
  if (!scaleIncompleteSum(job, size, out)) {
    std::array<const std::byte*, kMaxRanks> slots;
    for (std::uint32_t slot = 0, next = 0; slot < size; ++slot) {
      while (next < job.ranks.size() && job.ranks[next].value < slot) ++next;
      slots[slot] = job.inputs[next % job.inputs.size()].data;
    }
    reduceStrict(shape.dtype, shape.op, {slots.data(), size}, job.numel, shape.premul, out);
  }
  if (group_.checksums()) job.result.checksum = checksum({out, bytes});
}

bool HostChunks::apply(Call& call, const DataHeader& header, std::span<const std::byte> result) {
  if (const KeptChunk* own = buffers_.own(header.seq, header.chunk)) {
    return replace(call, header, result, *own);
  }
  if (std::byte* before = call.claimBefore(header.chunk)) {  // no call ends with damaged bytes
    return copier_.putAndSave(call.output(header.chunk), result, before, header.payload_checksum);
  }
  // Checked before the first byte goes in: a damaged result must not cost the local gradient.
  if (group_.checksums() && checksum(result) != header.payload_checksum) return false;
  // Now: the chunk still has what this rank contributed.
  if (header.contributors.contains(group_.config.rank) && call.encoded.contains(header.chunk)) {
    feedback_.onCounted(sourceOf(call, header.chunk));
  }
  decodeInto(call, header.chunk, result.data(), call.layout.totalPayload());
  return true;
}

// A result right into the tensor: what is checked is what it gets, as no byte is read twice. False:
// it was damaged, and the local gradient is there again.
bool HostChunks::replace(const Call& call, const DataHeader& header,
                         std::span<const std::byte> result, const KeptChunk& own) const {
  std::byte* data = call.output(header.chunk);
  const std::uint32_t sum =
      Copier::putAndSum(data, result, copier_.withNeighbours(call.layout.totalPayload()));
  if (sum == header.payload_checksum) return true;
  if (copyWithChecksum(data, own.block.view()) == own.checksum) return false;
  throw std::runtime_error(group_.prefix(header.seq) +
                           "an all-reduce result and this rank's own contribution are both "
                           "corrupted; test the memory of this host");
}

void HostChunks::applyKept(Call& call, ChunkIndex chunk, const BlockRef& result) {
  const bool own = !sums(call.shape.kind) && call.layout.owner(chunk) == group_.config.rank;
  if (own && call.input(chunk) == call.output(chunk)) return;
  if (std::byte* before = call.claimBefore(chunk)) {
    streamCopy(before, call.output(chunk), call.layout.bytes(chunk));
  }
  // A sum has just read that place, so it is in the caches, however large the tensor.
  const auto whole = sums(call.shape.kind) ? call.layout.bytes(chunk) : call.layout.totalPayload();
  decodeInto(call, chunk, result.data(), whole);
}

void HostChunks::fillLocal(const Call& call, ChunkIndex chunk) {
  const RoundShape& shape = call.shape;
  const fault::GroupOptions& options = group_.config.options;
  std::byte* data = call.output(chunk);
  const ElementRange within = call.layout.range(chunk);
  if (options.fallback == fault::Fallback::zero) {
    std::memset(data, 0, call.layout.bytes(chunk));
  } else if (!call.ranges.empty()) {
    scaleHostSums(call.ranges, shape, group_.config.size, call.data, within);
  } else if (shape.op != ReduceOp::avg) {
    scale(shape.dtype, data, within.size(), timesMean(shape, group_.config.size));
  }
}

}  // namespace papilio::engine
