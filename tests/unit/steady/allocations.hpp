// Counts what this program asks the heap for, in all threads.
#pragma once

#include <cstdint>

namespace papilio::testing {

std::uint64_t allocations();  // calls of operator new since the program began

}  // namespace papilio::testing
