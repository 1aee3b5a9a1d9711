// The store usually lives in one of the ranks and ends with it. A rank whose start has failed
// therefore stays until the others have read the cause.
#pragma once

#include <torch/csrc/distributed/c10d/Store.hpp>

#include <chrono>
#include <string>
#include <thread>
#include <vector>

#include "core/contributor_set.hpp"

namespace papilio::pg {

// Notes below `place` that this rank knows the cause, and waits until all `readers` do. Returns
// early if the store has ended, and after five seconds in any case.
inline void awaitReaders(c10d::Store& store, const std::string& place, Rank me,
                         const ContributorSet& readers) {
  const auto key = [&](Rank rank) { return place + "/informed/" + std::to_string(rank.value); };
  std::vector<std::string> keys{key(me)};
  readers.forEach([&](Rank rank) { keys.push_back(key(rank)); });
  const auto until = std::chrono::steady_clock::now() + std::chrono::seconds(5);
  try {
    store.set(key(me), "yes");
    // Store::wait() would log a warning of its own when the time is up.
    while (!store.check(keys) && std::chrono::steady_clock::now() < until) {
      std::this_thread::sleep_for(std::chrono::milliseconds(10));
    }
  } catch (const std::exception&) {
    // Nobody can read anything any more.
  }
}

}  // namespace papilio::pg
