#include "process_group/work/work_in_streams.hpp"

#include <torch/csrc/distributed/c10d/ProcessGroup.hpp>

#include <algorithm>

namespace papilio::pg {

namespace {

c10::Stream currentStream(c10::Device device) {
  return c10::impl::VirtualGuardImpl(device.type()).getStream(device);
}

}  // namespace

WorkInStreams::WorkInStreams(int rank, std::vector<Part> parts, std::vector<at::Tensor> outputs,
                             std::optional<c10::Device> device)
    : Work(rank, c10d::OpType::COALESCED),
      parts_(std::move(parts)),
      outputs_(std::move(outputs)),
      device_(device) {
  if (device_) end_.record(currentStream(*device_));
}

bool WorkInStreams::isCompleted() {
  return std::ranges::all_of(parts_, [](auto& part) { return part->isCompleted(); }) &&
         end_.query();
}

bool WorkInStreams::wait(std::chrono::milliseconds timeout) {
  for (const Part& part : parts_) part->wait(timeout);
  if (device_) end_.block(currentStream(*device_));
  if (c10d::allow_inflight_collective_as_graph_input()) {
    c10d::unregister_work(c10::intrusive_ptr<WorkInStreams>::unsafe_reclaim_from_nonowning(this));
  }
  return true;
}

c10::intrusive_ptr<c10::ivalue::Future> WorkInStreams::getFuture() {
  wait();
  auto future = c10::make_intrusive<c10::ivalue::Future>(
      c10::ListType::ofTensors(), device_ ? std::vector{*device_} : std::vector<c10::Device>{});
  future->markCompleted(c10::IValue(outputs_));
  return future;
}

}  // namespace papilio::pg
