// The fault that a test has armed for NCCL. README.md lists the faults. Thread-safe.
#pragma once

#include <cstddef>

#include "communicator.hpp"
#include "machine.hpp"
#include "nccl_types.hpp"

// Arms one fault in place of the last. `only` names a collective or is empty, and `skipped`
// matching calls pass first.
extern "C" void standInSpoilNccl(const char* fault, int skipped, const char* only);

namespace stand_in::nccl {

struct Output {
  std::byte* data = nullptr;
  std::size_t bytes = 0;
  Type type = Type::uint8;
};

bool nextStartFails();
bool nextAbortHangs();
// Adds the armed fault to the kernel if it is due at this call.
Step withNextFault(const char* call, const Output& output, Communicator& communicator, Step kernel);

}  // namespace stand_in::nccl
