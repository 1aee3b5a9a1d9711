// A sum that attempts the fast path (fast_path.hpp), and the outcome of that attempt.
#pragma once

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <mutex>
#include <optional>

#include "fault/report.hpp"

namespace papilio::engine {

// A sum that has everybody's data: all that its report is made of.
struct WholeSum {
  RoundShape shape;
  Seq seq;
  ViewNumber view;
  std::uint32_t ranks = 0;
  float weight = 1;  // of each
  Algorithm algorithm = Algorithm::none;
  Duration elapsed{};

  fault::ReportChunk first(std::uint64_t numel) const {
    const double all = (shape.strict ? 1.0 : static_cast<double>(weight)) * ranks;
    return {0, numel, fault::Source::reduced, ContributorSet::firstN(ranks), all};
  }
  // `storage` comes from an earlier report, and saves an allocation.
  fault::Report report(std::vector<fault::ReportChunk> storage = {}) const {
    fault::Report out;
    out.shape = shape;
    out.seq = seq;
    out.view = view;
    out.nbytes = shape.numel * elementSize(shape.dtype);
    out.algorithm = algorithm;
    out.elapsed = elapsed;
    out.chunks = std::move(storage);
    out.chunks.assign(1, first(shape.numel));
    return out;
  }
};

struct Attempt {
  RoundShape shape;
  std::byte* tensor = nullptr;
  bool expendable = false;  // as of an AllreduceRequest
  bool eligible = true;     // it can take the fast path, and has not been posted yet

  // From Group::attempt(). Held: it was tried, and no other thread submits meanwhile.
  std::unique_lock<std::mutex> turn{};
  std::chrono::steady_clock::time_point issued{};
  std::optional<WholeSum> done{};
  std::uint64_t kept = 0;         // if not: so many elements have their result
  const char* failure = nullptr;  // or it has to end with this error
};

}  // namespace papilio::engine
