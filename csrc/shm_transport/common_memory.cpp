#include "shm_transport/common_memory.hpp"

#include "shm_transport/sealed_memory.hpp"

namespace papilio::shm {

namespace {

class Common final : public engine::CommonMemory {
 public:
  explicit Common(auto... how) : memory_(how...) {}
  std::byte* data() const override { return memory_.data(); }
  std::uint32_t handle() const override { return static_cast<std::uint32_t>(memory_.fd()); }
  void close() override { memory_.closeFile(); }

 private:
  SealedMemory memory_;
};

}  // namespace

std::unique_ptr<engine::CommonMemory> makeCommon(std::uint64_t bytes) {
  return std::make_unique<Common>(bytes);
}

std::unique_ptr<engine::CommonMemory> openCommon(std::uint32_t pid, std::uint32_t handle,
                                                 std::uint64_t bytes) {
  return std::make_unique<Common>(pid, static_cast<int>(handle), bytes);
}

}  // namespace papilio::shm
