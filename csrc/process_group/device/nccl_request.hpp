// How the extension asks the Python package for an instance of torch's NCCL backend
// (papilio/_backend/runtime/_host_backend.py).
#pragma once

#include <torch/csrc/distributed/c10d/Backend.hpp>

#include <chrono>
#include <functional>
#include <optional>
#include <string>

namespace papilio::pg {

struct NcclRequest {
  std::string backend;  // Options.host_backend
  std::string key;      // by which its ranks know each other
  int rank = 0;
  int size = 0;
  bool spans_hosts = false;  // the ranks then meet at the group's store
  // With a timeout, it is made as for a script: it blocks, and torch's watchdog guards it. Without
  // one, only Papilio ends its calls.
  std::optional<std::chrono::milliseconds> timeout{};
};

// It uses the current device, and may take the interpreter lock, block and throw.
using MakeNccl = std::function<c10::intrusive_ptr<c10d::Backend>(const NcclRequest&)>;

}  // namespace papilio::pg
