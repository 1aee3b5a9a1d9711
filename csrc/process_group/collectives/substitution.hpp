// Keeps the substitute for an absent rank from passing as that rank's own data.
#pragma once

#include <atomic>
#include <memory>
#include <mutex>
#include <set>
#include <utility>

#include "engine/engine.hpp"
#include "process_group/options.hpp"
#include "process_group/work/errors.hpp"

namespace papilio::pg {

// Warns once per shape when a gather substitutes more than a few scalars, or fails the gather.
class Substitutions : public std::enable_shared_from_this<Substitutions> {
 public:
  explicit Substitutions(const Settings& settings);

  static bool concerns(const RoundShape& shape, Rank me);
  engine::DoneFn around(ErrorContext context, engine::DoneFn done);

 private:
  bool isFirst(const RoundShape& shape);

  bool raises_;
  bool warns_;
  std::mutex mutex_;
  std::set<std::pair<DType, std::uint64_t>> warned_;
};

// torch.distributed.checkpoint scatters a plan, gathers what each rank has written, and broadcasts
// the outcome. A substitute in these calls would report work that nobody did.
class ScatteredWork {
 public:
  // Takes each collective in program order. Returns true if it must not substitute.
  bool note(OpKind kind);

 private:
  std::atomic<std::size_t> remaining_{0};
};

}  // namespace papilio::pg
