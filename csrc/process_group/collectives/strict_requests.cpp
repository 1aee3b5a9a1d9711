#include "process_group/collectives/strict_requests.hpp"

#include <algorithm>
#include <cstring>
#include <functional>
#include <memory>
#include <utility>

#include "core/layout.hpp"
#include "engine/kernels/kernels.hpp"
#include "engine/memory/stream_copy.hpp"
#include "process_group/collectives/scratch.hpp"

namespace papilio::pg {

using engine::StrictPhase;
using engine::StrictRequest;

namespace {

StrictRequest requestFor(const RoundShape& shape, std::uint64_t nbytes) {
  StrictRequest out;
  out.shape = shape;
  out.shape.strict = true;
  out.shape.fingerprint = 0;
  out.nbytes = nbytes;
  return out;
}

void copyBytes(std::byte* to, const std::byte* from, std::uint64_t bytes) {
  if (bytes != 0 && to != from) std::memmove(to, from, bytes);
}

// What is whole now.
void deliver(Buffer tensor, const Scratch& from) {
  engine::copyIntoTensor(tensor.data, {from.get(), tensor.bytes}, tensor.bytes);
}

bool overlap(Buffer a, Buffer b) {
  const std::less<const std::byte*> before;
  return a.bytes != 0 && b.bytes != 0 && before(a.data, b.data + b.bytes) &&
         before(b.data, a.data + a.bytes);
}

// Blocks are sent while others arrive: an input that lies where an output will be, other than
// exactly in its own place, is sent from a copy. The scratch has to live as long as the request.
Scratch sparedFrom(const std::vector<Buffer>& outputs, std::vector<Buffer>& inputs) {
  bool clash = false;
  std::uint64_t total = 0;
  for (const auto& input : inputs) {
    total += input.bytes;
    for (const auto& output : outputs) clash = clash || overlap(input, output);
  }
  if (!clash) return nullptr;
  auto copies = makeScratch(total);
  std::byte* at = copies.get();
  for (auto& input : inputs) {
    copyBytes(at, input.data, input.bytes);
    input.data = at;
    at += input.bytes;
  }
  return copies;
}

}  // namespace

Scratch sparedFrom(const std::vector<Buffer>& outputs, Buffer own, Buffer& input) {
  if (input.data == own.data && input.bytes == own.bytes) return nullptr;
  std::vector<Buffer> inputs{input};
  auto copy = sparedFrom(outputs, inputs);
  input = inputs[0];
  return copy;
}

namespace {

// Reduces the members' pieces, which lie one after the other in `pieces`, own one in `mine`.
void reduceMembers(Ring ring, const RoundShape& shape, const ContributorSet& members,
                   const std::byte* pieces, std::uint64_t piece_bytes, std::uint64_t numel,
                   const std::byte* mine, std::byte* out) {
  std::vector<const std::byte*> inputs;
  members.forEach([&](Rank rank) {
    inputs.push_back(rank.value == ring.rank ? mine : pieces + rank.value * piece_bytes);
  });
  engine::reduceStrict(shape.dtype, shape.op, inputs, numel, shape.premul, out);
}

StrictRequest directAllreduce(Ring ring, const RoundShape& shape, Buffer tensor) {
  StrictRequest out = requestFor(shape, tensor.bytes);
  // The tensor is written before the slowest peer has taken its copy: send from a copy.
  auto input = makeScratch(tensor.bytes);
  auto theirs = makeScratch(tensor.bytes * ring.size);
  copyBytes(input.get(), tensor.data, tensor.bytes);
  StrictPhase phase;
  for (std::uint32_t r = 0; r < ring.size; ++r) {
    phase.pieces.push_back(
        {input.get(), tensor.bytes, theirs.get() + r * tensor.bytes, tensor.bytes, true});
  }
  phase.then = [=](const ContributorSet& members) {
    reduceMembers(ring, shape, members, theirs.get(), tensor.bytes, shape.numel, input.get(),
                  tensor.data);
  };
  out.phases.push_back(std::move(phase));
  return out;
}

// In place, one stripe of the tensor after the other, each of which has a shard for every member.
// Within a host a shard is one block, which is summed where its sender has put it.
class StripedAllreduce {
 public:
  StripedAllreduce(Ring ring, const RoundShape& shape, Buffer tensor)
      : ring_(ring), shape_(shape), tensor_(tensor), before_(makeScratch(tensor.bytes)) {}

  std::vector<StrictPhase> phases(const ContributorSet& members, bool near) {
    members_ = members.ranks();
    StrictPhase empty{std::vector<StrictPhase::Piece>(ring_.size), {}};
    if (members_.size() == 1) {
      empty.then = [this](const ContributorSet& me) {
        reduceMembers(ring_, shape_, me, nullptr, 0, shape_.numel, tensor_.data, tensor_.data);
      };
      return {empty};
    }
    const std::uint64_t element = elementSize(shape_.dtype);
    const std::uint64_t stripe_bytes = maxChunkBytes(ring_.size, near) * members_.size();
    const auto stripes = static_cast<std::uint32_t>(
        near ? std::min((tensor_.bytes + stripe_bytes - 1) / stripe_bytes, kMostStripes) : 1);
    shard_ = shardElements(shape_.numel, element, stripes * members.count()) * element;
    theirs_ = makeScratch(shard_ * members_.size());
    std::vector<StrictPhase> out(2 * stripes, empty);
    for (std::uint32_t stripe = 0; stripe < stripes; ++stripe) {
      lay(stripe, out[2 * stripe], out[2 * stripe + 1]);
    }
    return out;
  }

 private:
  static constexpr std::uint64_t kMostStripes = 1024;

  std::size_t own() const {
    return std::ranges::find(members_, Rank{ring_.rank}) - members_.begin();
  }

  Buffer shardOf(std::uint32_t stripe, std::size_t member) const {
    const ElementRange bytes = partOf(tensor_.bytes, shard_, stripe * members_.size() + member);
    return {tensor_.data + bytes.start, bytes.size()};
  }

  std::byte* before(Buffer shard) const { return before_.get() + (shard.data - tensor_.data); }

  // Nothing comes too early for its place. A member's result is made of what this rank has sent
  // from there; and it sends of the next stripe when it has this rank's result, for which `theirs_`
  // was.
  void lay(std::uint32_t stripe, StrictPhase& scatter, StrictPhase& gather) {
    const Buffer mine = shardOf(stripe, own());
    for (std::size_t k = 0; k < members_.size(); ++k) {
      const Buffer shard = shardOf(stripe, k);
      const std::uint32_t rank = members_[k].value;
      scatter.pieces[rank] = {shard.data, shard.bytes, theirs_.get() + k * shard_, mine.bytes,
                              true};
      gather.pieces[rank] = {mine.data, mine.bytes, shard.data, shard.bytes, true, before(shard)};
    }
    scatter.sum = {mine.data, mine.bytes, before(mine)};
  }

  Ring ring_;
  RoundShape shape_;
  Buffer tensor_;
  std::vector<Rank> members_;
  std::uint64_t shard_ = 0;  // bytes
  Scratch theirs_;           // the members' pieces of the own shard, as far as they are copied
  Scratch before_;           // the tensor as it was, as far as it has changed
};

StrictRequest shardedAllreduce(Ring ring, const RoundShape& shape, Buffer tensor) {
  StrictRequest out = requestFor(shape, tensor.bytes);
  const auto striped = std::make_shared<StripedAllreduce>(ring, shape, tensor);
  out.plan = std::bind_front(&StripedAllreduce::phases, striped);
  return out;
}

}  // namespace

StrictRequest strictAllreduce(Ring ring, const RoundShape& shape, Buffer tensor,
                              Algorithm algorithm) {
  StrictRequest out = algorithm == Algorithm::strict_direct ? directAllreduce(ring, shape, tensor)
                                                            : shardedAllreduce(ring, shape, tensor);
  out.algorithm = algorithm;
  out.in_place = tensor.data;
  return out;
}

namespace {

void copyOwnPieces(const std::vector<StrictPhase::Piece>& pieces) {
  for (const auto& wanted : pieces) {
    if (wanted.recv == nullptr) continue;
    const auto own = std::find_if(pieces.begin(), pieces.end(), [&](const auto& piece) {
      return piece.send != nullptr && piece.send_bytes == wanted.recv_bytes;
    });
    if (own != pieces.end()) copyBytes(wanted.recv, own->send, wanted.recv_bytes);
  }
}

}  // namespace

StrictRequest answeredAlone(StrictRequest request) {
  request.shape.strict = true;
  request.in_place.reset();
  request.needs_all = false;
  request.needed = {};
  if (request.shape.kind == OpKind::broadcast && !request.phases.empty()) {
    const auto size = request.phases[0].pieces.size();  // the tensor stays as it is
    request.phases.assign(1, StrictPhase{std::vector<StrictPhase::Piece>(size), nullptr});
  }
  for (auto& phase : request.phases) {
    const auto pieces =
        std::exchange(phase.pieces, std::vector<StrictPhase::Piece>(phase.pieces.size()));
    // A phase that only receives has nothing to receive: its output stays as it is.
    const bool sends = std::any_of(pieces.begin(), pieces.end(),
                                   [](const auto& piece) { return piece.send != nullptr; });
    phase.then = [pieces, sends, then = std::move(phase.then)](const ContributorSet& members) {
      copyOwnPieces(pieces);
      if (then && sends) then(members);
    };
  }
  return request;
}

StrictRequest strictBroadcast(Ring ring, const RoundShape& shape, Buffer tensor) {
  StrictRequest out = requestFor(shape, tensor.bytes);
  out.needed.insert(Rank{shape.root});
  StrictPhase phase;
  phase.pieces.resize(ring.size);
  if (ring.rank == shape.root) {
    for (auto& piece : phase.pieces) piece = {tensor.data, tensor.bytes, nullptr, 0};
  } else {
    auto received = makeScratch(tensor.bytes);  // an error must not leave the tensor torn
    phase.pieces[shape.root] = {nullptr, 0, received.get(), tensor.bytes, true};
    phase.then = [=](const ContributorSet&) { deliver(tensor, received); };
  }
  out.phases.push_back(std::move(phase));
  return out;
}

StrictRequest strictAllgather(Ring ring, const RoundShape& shape, Buffer input,
                              const std::vector<Buffer>& outputs) {
  StrictRequest out = requestFor(shape, input.bytes);
  out.needs_all = true;
  const Buffer own = outputs[ring.rank];
  auto copy = sparedFrom(outputs, own, input);
  StrictPhase phase;
  for (const auto& output : outputs) {
    phase.pieces.push_back({input.data, input.bytes, output.data, output.bytes});
  }
  phase.then = [=](const ContributorSet&) {  // also keeps the copy alive
    (void)copy;
    copyBytes(own.data, input.data, input.bytes);
  };
  out.phases.push_back(std::move(phase));
  return out;
}

StrictRequest strictGather(Ring ring, const RoundShape& shape, Buffer input,
                           const std::vector<Buffer>& outputs) {
  StrictRequest out = requestFor(shape, input.bytes);
  out.needs_all = true;
  StrictPhase phase;
  phase.pieces.resize(ring.size);
  if (ring.rank == shape.root) {
    for (std::uint32_t r = 0; r < ring.size; ++r) {
      phase.pieces[r] = {nullptr, 0, outputs[r].data, outputs[r].bytes};
    }
    const Buffer own = outputs[ring.rank];
    auto copy = sparedFrom(outputs, own, input);
    phase.then = [=](const ContributorSet&) {
      (void)copy;
      copyBytes(own.data, input.data, input.bytes);
    };
  } else {
    phase.pieces[shape.root] = {input.data, input.bytes, nullptr, 0};
  }
  out.phases.push_back(std::move(phase));
  return out;
}

StrictRequest strictScatter(Ring ring, const RoundShape& shape, Buffer output,
                            std::vector<Buffer> inputs) {
  StrictRequest out = requestFor(shape, output.bytes);
  out.needs_all = true;
  StrictPhase phase;
  phase.pieces.resize(ring.size);
  if (ring.rank == shape.root) {
    const bool in_place = inputs[ring.rank].data == output.data;
    auto copies = in_place ? nullptr : sparedFrom({output}, inputs);
    for (std::uint32_t r = 0; r < ring.size; ++r) {
      phase.pieces[r] = {inputs[r].data, inputs[r].bytes, nullptr, 0};
    }
    const Buffer own = inputs[ring.rank];
    phase.then = [=](const ContributorSet&) {
      (void)copies;
      copyBytes(output.data, own.data, output.bytes);
    };
  } else {
    phase.pieces[shape.root] = {nullptr, 0, output.data, output.bytes};
  }
  out.phases.push_back(std::move(phase));
  return out;
}

StrictRequest strictReduce(Ring ring, const RoundShape& shape, Buffer tensor) {
  StrictRequest out = requestFor(shape, tensor.bytes);
  out.needed.insert(Rank{shape.root});
  StrictPhase phase;
  phase.pieces.resize(ring.size);
  if (ring.rank == shape.root) {
    auto theirs = makeScratch(tensor.bytes * ring.size);
    for (std::uint32_t r = 0; r < ring.size; ++r) {
      phase.pieces[r] = {nullptr, 0, theirs.get() + r * tensor.bytes, tensor.bytes, true};
    }
    phase.then = [=](const ContributorSet& members) {
      reduceMembers(ring, shape, members, theirs.get(), tensor.bytes, shape.numel, tensor.data,
                    tensor.data);
    };
  } else {
    phase.pieces[shape.root] = {tensor.data, tensor.bytes, nullptr, 0};
  }
  out.phases.push_back(std::move(phase));
  return out;
}

StrictRequest strictReduceScatter(Ring ring, const RoundShape& shape, Buffer output,
                                  std::vector<Buffer> inputs) {
  StrictRequest out = requestFor(shape, output.bytes);
  out.needs_all = true;
  auto theirs = makeScratch(output.bytes * ring.size);
  // What this rank keeps may lie where the output will be, and is reduced in place there.
  Buffer mine = std::exchange(inputs[ring.rank], {});
  auto copy = sparedFrom({output}, output, mine);
  auto copies = sparedFrom({output}, inputs);
  inputs[ring.rank] = mine;
  StrictPhase phase;
  for (std::uint32_t r = 0; r < ring.size; ++r) {
    phase.pieces.push_back(
        {inputs[r].data, inputs[r].bytes, theirs.get() + r * output.bytes, output.bytes, true});
  }
  const std::uint64_t numel = output.bytes / elementSize(shape.dtype);
  phase.then = [=](const ContributorSet& members) {  // also keeps the copies alive
    (void)copy, (void)copies;
    reduceMembers(ring, shape, members, theirs.get(), output.bytes, numel, mine.data, output.data);
  };
  out.phases.push_back(std::move(phase));
  return out;
}

StrictRequest strictAlltoall(Ring ring, const RoundShape& shape, const std::vector<Buffer>& outputs,
                             std::vector<Buffer> inputs) {
  std::uint64_t total = 0;
  for (const auto& input : inputs) total += input.bytes;
  StrictRequest out = requestFor(shape, total);
  out.needs_all = true;
  auto copies = sparedFrom(outputs, inputs);
  StrictPhase phase;
  for (std::uint32_t r = 0; r < ring.size; ++r) {
    phase.pieces.push_back({inputs[r].data, inputs[r].bytes, outputs[r].data, outputs[r].bytes});
  }
  const Buffer from = inputs[ring.rank];
  const Buffer to = outputs[ring.rank];
  const std::uint64_t whole = phase.footprint();
  phase.then = [=](const ContributorSet&) {
    (void)copies;
    if (to.bytes == 0 || from.bytes == 0) return;
    engine::copyIntoTensor(to.data, {from.data, std::min(to.bytes, from.bytes)}, whole);
  };
  out.phases.push_back(std::move(phase));
  return out;
}

StrictRequest strictBarrier(Ring) {
  RoundShape shape;
  shape.kind = OpKind::barrier;
  StrictRequest out = requestFor(shape, 0);
  out.in_place = nullptr;
  return out;
}

}  // namespace papilio::pg
