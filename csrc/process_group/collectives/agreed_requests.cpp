#include "process_group/collectives/agreed_requests.hpp"

#include <cstring>

#include "process_group/collectives/scratch.hpp"

namespace papilio::pg {

engine::AllreduceRequest agreedGather(Ring ring, const RoundShape& shape, Buffer input,
                                      const std::vector<Buffer>& outputs) {
  engine::Places places;
  if (!outputs.empty()) places.holds = sparedFrom(outputs, outputs[ring.rank], input);
  places.own = input.data;
  for (const Buffer& output : outputs) places.all.push_back(output.data);
  engine::AllreduceRequest out{nullptr, shape};
  out.places = std::make_shared<const engine::Places>(std::move(places));
  return out;
}

namespace {

// A tensor that is the request's own.
engine::AllreduceRequest inScratch(const RoundShape& shape, const Scratch& tensor) {
  engine::AllreduceRequest out{tensor.get(), shape};
  out.places = std::make_shared<const engine::Places>(engine::Places{nullptr, {}, tensor});
  return out;
}

}  // namespace

engine::AllreduceRequest agreedReduce(Ring ring, const RoundShape& shape, Buffer tensor) {
  if (ring.rank == shape.root) return {tensor.data, shape};
  const auto copy = makeScratch(tensor.bytes);
  std::memcpy(copy.get(), tensor.data, tensor.bytes);
  return inScratch(shape, copy);
}

engine::AllreduceRequest agreedBroadcast(Ring ring, const RoundShape& shape, Buffer tensor) {
  if (ring.rank == shape.root) return {tensor.data, shape};
  const auto room = makeScratch(tensor.bytes);
  engine::AllreduceRequest out{tensor.data, shape};
  out.places =
      std::make_shared<const engine::Places>(engine::Places{nullptr, {}, room, room.get()});
  return out;
}

engine::AllreduceRequest agreedBarrier() {
  RoundShape shape;
  shape.kind = OpKind::barrier;
  shape.op = ReduceOp::bor;
  shape.dtype = DType::uint8;
  shape.numel = 1;
  const auto byte = makeScratch(1);
  *byte = std::byte{0};
  return inScratch(shape, byte);
}

void answerAlone(const engine::AllreduceRequest& request) {
  if (!request.places) return;
  const auto bytes = request.shape.numel * elementSize(request.shape.dtype);
  for (std::byte* place : request.places->all) std::memmove(place, request.places->own, bytes);
}

}  // namespace papilio::pg
