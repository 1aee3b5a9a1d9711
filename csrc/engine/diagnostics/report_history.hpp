// The reports of the last rounds of a group. A new one takes the memory of the oldest.
#pragma once

#include <algorithm>
#include <cstddef>
#include <optional>
#include <utility>
#include <vector>

#include "engine/fast_path/attempt.hpp"
#include "fault/report.hpp"

namespace papilio::engine {

class ReportHistory {
 public:
  explicit ReportHistory(std::size_t limit) : limit_(limit) {}

  void add(const fault::Report& report) {
    if (limit_ == 0) return;
    Entry& entry = next();
    entry.whole.reset();
    entry.report = report;
  }
  void add(const WholeSum& sum) {
    if (limit_ != 0) next().whole = sum;
  }
  // Oldest first.
  std::vector<fault::Report> last(std::size_t count) {
    std::vector<fault::Report> out;
    count = std::min(count, kept_.size());
    for (std::size_t k = kept_.size() - count; k < kept_.size(); ++k) {
      out.push_back(kept_[(oldest_ + k) % kept_.size()].written());
    }
    return out;
  }
  // nullptr: it is not kept, or not any more.
  fault::Report* find(Seq seq) {
    const auto it = std::ranges::find(kept_, seq, &Entry::seq);
    return it == kept_.end() ? nullptr : &it->written();
  }

 private:
  struct Entry {
    std::optional<WholeSum> whole;  // in place of the report, until somebody asks
    fault::Report report;

    Seq seq() const { return whole ? whole->seq : report.seq; }
    fault::Report& written() {
      if (whole) report = whole->report(std::move(report.chunks));
      whole.reset();
      return report;
    }
  };

  Entry& next() {
    if (kept_.size() < limit_) return kept_.emplace_back();
    return kept_[std::exchange(oldest_, (oldest_ + 1) % limit_)];
  }

  std::size_t limit_;
  std::vector<Entry> kept_;  // a ring, once it is full
  std::size_t oldest_ = 0;
};

}  // namespace papilio::engine
