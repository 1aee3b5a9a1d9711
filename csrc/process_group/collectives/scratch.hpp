// Memory for what has to be whole before it reaches a tensor: an error must not leave that torn.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>

namespace papilio::pg {

using Scratch = std::shared_ptr<std::byte>;

// What is in it is undefined. Throws std::bad_alloc.
Scratch makeScratch(std::uint64_t bytes);

}  // namespace papilio::pg
