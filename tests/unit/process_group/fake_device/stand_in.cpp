#include "process_group/fake_device/stand_in.hpp"

#include <ATen/ATen.h>

#include <csignal>
#include <cstring>
#include <exception>
#include <memory>

#include "process_group/fake_device/streams.hpp"

namespace fake {

namespace {

std::mutex fault_mutex;
std::string next_fault;

std::string takeFault() {
  std::lock_guard lock(fault_mutex);
  return std::exchange(next_fault, "");
}

void sum(c10d::Backend& inner, const at::Tensor& values, const std::shared_future<void>& aborted) {
  std::vector<at::Tensor> tensors{values};
  const auto work = inner.allreduce(tensors);
  const auto hangUntil = [&](const auto& condition) {
    while (!condition()) {
      TORCH_CHECK(aborted.wait_for(std::chrono::milliseconds(1)) == std::future_status::timeout,
                  "aborted");
    }
  };
  hangUntil([&] { return work->isCompleted() && !work->exception(); });
  const std::string fault = takeFault();
  if (!fault.empty()) values.fill_(-1);
  if (fault == "kill") std::raise(SIGKILL);
  if (fault == "stop") std::raise(SIGSTOP);
  hangUntil([&] { return fault != "hang"; });
  TORCH_CHECK(fault != "error", "injected error");
}

struct Result {
  std::mutex mutex;
  std::exception_ptr error;
};

class StandInWork final : public c10d::Work {
 public:
  StandInWork(std::shared_ptr<Event> done, std::shared_ptr<Result> result)
      : done_(std::move(done)), result_(std::move(result)) {}
  bool isCompleted() override { return Device::instance().query(done_); }
  std::exception_ptr exception() const override {
    std::lock_guard lock(result_->mutex);
    return result_->error;
  }
  bool isSuccess() const override { return exception() == nullptr; }
  bool wait(std::chrono::milliseconds) override {
    if (const auto error = exception()) std::rethrow_exception(error);
    Device::instance().block(done_, Device::instance().current());
    return true;
  }

 private:
  const std::shared_ptr<Event> done_;
  const std::shared_ptr<Result> result_;
};

}  // namespace

StandIn::StandIn(c10::intrusive_ptr<c10d::Backend> inner)
    : Backend(inner->getRank(), inner->getSize()),
      inner_(std::move(inner)),
      stream_(Device::instance().newStream()) {}

void StandIn::spoilNext(const std::string& fault) {
  std::lock_guard lock(fault_mutex);
  next_fault = fault;
}

c10::intrusive_ptr<c10d::Work> StandIn::allreduce(std::vector<at::Tensor>& tensors,
                                                  const c10d::AllreduceOptions&) {
  auto& device = Device::instance();
  const at::Tensor tensor = tensors.at(0);
  const auto issued = std::make_shared<Event>();
  device.record(issued, device.current());
  device.block(issued, stream_);
  auto result = std::make_shared<Result>();
  device.enqueue(stream_, "the stand-in's sum", {{tensor.data_ptr(), tensor.nbytes(), true}},
                 [inner = inner_, aborted = aborted_, result, data = tensor.data_ptr(),
                  values = at::empty(tensor.sizes(), tensor.options().device(at::kCPU))] {
                   std::memcpy(values.data_ptr(), data, values.nbytes());
                   try {
                     sum(*inner, values, aborted);
                     std::memcpy(data, values.const_data_ptr(), values.nbytes());
                   } catch (...) {
                     std::lock_guard lock(result->mutex);
                     result->error = std::current_exception();
                   }
                 });
  const auto done = std::make_shared<Event>();
  device.record(done, stream_);
  return c10::make_intrusive<StandInWork>(done, std::move(result));
}

void StandIn::abort() {
  abort_.set_value();
  Device::instance().synchronizeStream(stream_);
}

}  // namespace fake
