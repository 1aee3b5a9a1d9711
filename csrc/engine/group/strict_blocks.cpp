#include "engine/group/strict_blocks.hpp"

#include <algorithm>
#include <memory_resource>
#include <utility>
#include <vector>

#include "engine/kernels/checked_sum.hpp"
#include "engine/memory/stream_copy.hpp"

namespace papilio::engine {

namespace {

std::size_t contributorsOf(const StrictPhase& phase, Rank me) {
  const auto gives = [](const StrictPhase::Piece& piece) { return piece.recv_bytes != 0; };
  return std::ranges::count_if(phase.pieces, gives) - (gives(phase.pieces[me.value]) ? 1 : 0);
}

}  // namespace

// Once for all ranks that get the same bytes.
StagedBlock StrictBlocks::stage(Call& call, std::uint16_t phase, Rank to, ElementRange block) {
  const StrictPhase& all = call.strict->phases[phase];
  const auto& piece = all.pieces[to.value];
  const std::span bytes(piece.send + block.start, block.size());
  if (const StagedBlock* staged = call.shared.find(phase, bytes)) return *staged;
  StagedBlock out = copier_.stageBlock(bytes);
  const auto same = [&](const StrictPhase::Piece& other) {
    return other.send == piece.send && other.send_bytes == piece.send_bytes;
  };
  if (out.block && group_.host.pool().hasRoom() && std::ranges::count_if(all.pieces, same) > 1) {
    call.shared.keep(phase, bytes.data(), out);
  }
  return out;
}

bool StrictBlocks::place(Call& call, Rank from, const DataHeader& header,
                         std::span<const std::byte> payload) {
  const StrictPhase& phase = call.strict->phases[header.attempt];
  const auto& piece = phase.pieces[from.value];
  const ElementRange block = partOf(piece.recv_bytes, group_.block_bytes, header.chunk.value);
  if (block.size() == 0 || payload.size() != block.size()) return false;
  if (!phase.sum) return put(call, phase, from, block, payload, header);

  const Rank me = group_.config.rank;
  const auto [open, first] = call.summands.try_emplace({header.attempt, header.chunk});
  auto& summands = open->second;
  if (first) summands.push_back({me, phase.sum->own + block.start, {}, std::nullopt});
  const bool last = summands.size() == contributorsOf(phase, me);
  Summand one{from, payload.data(), {}, header.payload_checksum};
  // Only where its sender has no more to give meanwhile: that would queue up behind it.
  const bool only_one = block.size() == piece.recv_bytes && calls_.size() == 1;
  if (!last && only_one && block.size() >= kWorthHolding &&
      group_.host.transport().readsInPlace(group_.peers[from.value])) {
    one.held = group_.host.borrow(payload);
  } else if (!last) {
    if (!put(call, phase, from, block, payload, header)) return false;
    one = {from, piece.recv + block.start, {}, std::nullopt};
  }
  summands.insert(std::ranges::upper_bound(summands, from, {}, &Summand::rank), std::move(one));
  if (!last) return true;
  const ContributorSet damaged = reduce(call, header.attempt, block, summands);
  call.summands.erase(open);
  (damaged - only(from)).forEach([&](Rank rank) {
    group_.machine.tell<&fault::Machine::onAccepted>(group_.host.now(), rank, header, false);
  });
  return !damaged.contains(from);
}

bool StrictBlocks::put(Call& call, const StrictPhase& phase, Rank from, ElementRange block,
                       std::span<const std::byte> payload, const DataHeader& header) {
  const std::uint32_t sum = header.payload_checksum;
  const auto& piece = phase.pieces[from.value];
  std::byte* to = piece.recv + block.start;
  if (piece.before != nullptr && call.claim(to, {piece.before + block.start, block.size()})) {
    return copier_.putAndSave(to, payload, piece.before + block.start, sum);
  }
  if (piece.scratch && group_.checksums()) {
    return Copier::putAndSum(to, payload, phase.footprint()) == sum;
  }
  return copier_.putIntact(to, payload, phase.footprint(), header);
}

// Damaged bytes may get into the tensor: the call fails then, and what was there comes back.
// Returns whose they are.
ContributorSet StrictBlocks::reduce(Call& call, std::uint16_t phase, ElementRange block,
                                    std::span<const Summand> summands) {
  const StrictPhase::Sum& sum = *call.strict->phases[phase].sum;
  SumPlaces places{sum.own + block.start};
  if (std::byte* room = sum.before + block.start; call.claim(places.out, {room, block.size()})) {
    places.before = {room, streamsBy(block.size())};
  }
  std::pmr::vector<CodedInput> inputs(&group_.memory);
  std::pmr::vector<Unchecked> unchecked(&group_.memory);
  inputs.reserve(summands.size());
  unchecked.reserve(summands.size());
  for (const Summand& each : summands) {
    if (each.checksum && group_.checksums()) unchecked.push_back({inputs.size(), *each.checksum});
    inputs.push_back({each.held ? each.held.data() : each.data, 1.0F});
  }
  StagedBlock result;  // staged in the same pass, if it is sent at once
  BlockPool& pool = group_.host.pool();
  if (block.size() == sum.bytes && streamsBy(block.size()) == Store::past && pool.hasRoom()) {
    result.block = pool.tryAllocate(static_cast<std::uint32_t>(block.size()));
  }
  if (result.block) places.copy = {result.block.data(), Store::past};
  const std::uint64_t numel = block.size() / elementSize(call.shape.dtype);
  result.checksum = reduceStrictChecked(call.shape, inputs, numel, unchecked, places);
  if (result.block) call.shared.keep(phase + 1, sum.own, std::move(result));
  ContributorSet damaged;
  for (const Unchecked& each : unchecked) {
    if (!each.intact) damaged.insert(summands[each.input].rank);
  }
  return damaged;
}

}  // namespace papilio::engine
