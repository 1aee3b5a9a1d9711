#include "process_group/lane_sums.hpp"

#include <c10/core/impl/VirtualGuardImpl.h>
#include <c10/util/Exception.h>

#include <mutex>
#include <optional>

#include "process_group/by_reference.hpp"
#include "process_group/engine_combiner.hpp"

namespace papilio::pg {

namespace {

class LaneSum final : public HostSum {
 public:
  LaneSum(std::shared_ptr<engine::Group> group, std::vector<Rank> members,
          std::shared_ptr<device::Lane> lane, const at::Tensor& tensor, const RoundShape& shape)
      : group_(std::move(group)),
        members_(std::move(members)),
        device_(tensor.device()),
        shape_(shape),
        answer_(std::make_shared<Answer>()),
        round_(std::move(lane), {shape.dtype, shape.numel},
               static_cast<const std::byte*>(tensor.const_data_ptr()), currentStream()) {}
  ~LaneSum() override {
    std::lock_guard lock(answer_->mutex);
    if (answer_->completion) round_.onFailed(answer_->completion->seq);
  }

  State look() override {
    if (!submitted_) {
      if (round_.staged()) submit();
      return State::running;
    }
    std::lock_guard lock(answer_->mutex);
    if (!answer_->completion) return State::running;
    const auto decision = decisionOf(*answer_->completion, answer_->table);
    return decision.contributors.empty() ? State::failed : State::there;
  }

  bool copyTo(const at::Tensor& host) override {
    auto decision = decisionOf(*answer_->completion, answer_->table);
    if (fault::combinedIsSum(shape_.dtype)) decision.factor = {};
    try {
      round_.begin(decision, {}, static_cast<std::byte*>(host.data_ptr()), currentStream());
      return true;
    } catch (const std::exception& error) {
      warn(error.what());
      return false;
    }
  }

  bool pollArrival() override {
    try {
      const auto state = round_.poll();
      if (state == device::Round::State::running) return false;
      good_ = state == device::Round::State::average;
      if (!good_) warn(round_.why());
    } catch (const std::exception& error) {
      warn(error.what());
    }
    return true;
  }

  fault::HostShare share() const override {
    return good_ ? shareOf(*answer_->completion, members_) : fault::HostShare{};
  }

 private:
  struct Answer {  // also of the engine
    ReferenceTable table{};
    std::mutex mutex;
    std::optional<engine::Completion> completion;
  };

  device::Stream currentStream() const {
    return c10::impl::VirtualGuardImpl(device_.type()).getStream(device_).native_handle();
  }

  void submit() {
    submitted_ = true;
    answer_->table = round_.table();
    const auto request = requestByReference(answer_->table, shape_);
    group_->submit(request, std::nullopt, [answer = answer_](const engine::Completion& done) {
      std::lock_guard lock(answer->mutex);
      answer->completion = done;
    });
  }

  void warn(const std::string& why) const {
    TORCH_WARN("papilio: the sum of this host's tensors on ", device_, " could not be made: ", why,
               ". This rank takes part with its own gradient");
  }

  const std::shared_ptr<engine::Group> group_;
  const std::vector<Rank> members_;
  const c10::Device device_;
  const RoundShape shape_;
  const std::shared_ptr<Answer> answer_;
  device::Round round_;
  bool submitted_ = false;
  bool good_ = false;
};

}  // namespace

std::shared_ptr<HostSum> LaneSums::begin(const at::Tensor& tensor, const RoundShape& shape) {
  return std::make_shared<LaneSum>(group_, members_, lanes_->on(tensor.device()), tensor, shape);
}

}  // namespace papilio::pg
