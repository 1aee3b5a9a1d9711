// Threads that nobody joins, because they can block in CUDA's or UCX's libraries. The process waits
// for them before it exits, so that no library is unloaded under them.
#pragma once

#include <functional>

#include "core/time.hpp"

namespace papilio::slices {

// `name` has at most 15 characters, and `work` must not throw.
void runInBackground(const char* name, std::move_only_function<void()> work);
// Waits until all have ended, at most for `limit`.
void finishBackground(Duration limit);

}  // namespace papilio::slices
