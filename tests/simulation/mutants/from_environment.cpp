// For a whole test program: PAPILIO_MUTANT names the rule that is off in it.
#include <cstdlib>

#include "fault/mutant.hpp"

namespace papilio::fault {
namespace {
[[maybe_unused]] const bool chosen = [] {
  if (const char* rule = std::getenv("PAPILIO_MUTANT")) mutant = rule;
  return !mutant.empty();
}();
}  // namespace
}  // namespace papilio::fault
