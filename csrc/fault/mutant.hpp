// Rules that a test can switch off, one at a time, to prove that it would notice
// (tests/simulation/mutants). The product knows nothing of it: there the macro is the constant
// false.
#pragma once

#ifdef PAPILIO_MUTANTS
#include <string_view>

namespace papilio::fault {
inline std::string_view mutant;  // the disabled rule; this module is single-threaded
}  // namespace papilio::fault

#define PAPILIO_MUTANT(rule) (::papilio::fault::mutant == #rule)
#else
#define PAPILIO_MUTANT(rule) false
#endif
