// Replaces a function that one of UCX's libraries imports, where UCX has no setting.
#pragma once

namespace papilio::ucx {

bool redirectImport(const void* inside, const char* function, void* replacement);

// Affects only the library that contains the address `inside`, but all of its users in this
// process. Returns false if that library does not import the function, or cannot be changed.
template <class Function>
[[nodiscard]] bool redirect(const void* inside, const char* function, Function* replacement) {
  return redirectImport(inside, function, reinterpret_cast<void*>(replacement));
}

}  // namespace papilio::ucx
