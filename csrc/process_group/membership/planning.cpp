#include "process_group/membership/planning.hpp"

#include <algorithm>
#include <thread>

#include "process_group/collectives/agreed_requests.hpp"
#include "process_group/collectives/fault_policy.hpp"

namespace papilio::pg {

namespace {

constexpr Duration kLocalRoundTrip = 1ms;  // such members share a site, and divide tensors equally
constexpr double kSlowestRate = 12'500;    // bytes per second; other ranks' figures are clamped
constexpr double kFastestRate = 1e11;
constexpr Duration kRoundTripWait = 2s;  // for the echoes of a new link

// Also turns a NaN into zero.
double atMost(double value, double most) { return value > 0 ? std::min(value, most) : 0; }

class Planning {
 public:
  Planning(Process& process, const ActiveGroup& active, const Rendezvous& met, Millis timeout)
      : process_(process), active_(active), met_(met), timeout_(timeout), rates_(active.ring.size) {
    minersOf(met).forEach([&](Rank rank) { rates_[rank.value].miner = true; });
  }

  std::optional<Planned> run(Measure measure) {
    if (!shareLinks() || round_trip_ < kLocalRoundTrip) return std::nullopt;
    const bool unknown = std::ranges::any_of(
        rates_, [](const MemberRate& one) { return one.present && one.bytes_per_second == 0; });
    const bool measures = measure == Measure::always || (measure == Measure::if_unknown && unknown);
    if (measures && !measureRates()) return std::nullopt;
    const LinkPlan plan = makePlan(rates_, round_trip_);
    active_.group->setPlan(Seq{last_.value + 2}, plan);
    // After this barrier, all members can validate chunks of the new plan.
    if (!complete(start(agreedBarrier()))) return std::nullopt;
    return Planned{rates_, plan};
  }

 private:
  using Row = std::vector<float>;

  static Buffer bufferOf(Row& row) {
    return {reinterpret_cast<std::byte*>(row.data()), row.size() * sizeof(float)};
  }

  std::future<fault::RoundError> start(engine::AllreduceRequest request) {
    request.shape.fingerprint = kInternalFingerprint;
    std::promise<fault::RoundError> outcome;
    auto future = outcome.get_future();
    last_ = active_.group->submit(
        std::move(request), timeout_,
        [outcome = std::move(outcome)](const engine::Completion& completion) mutable {
          outcome.set_value(completion.error);
        });
    return future;
  }

  // A member that continued with another plan than the others would misplace their chunks.
  bool complete(std::future<fault::RoundError> outcome) {
    const fault::RoundError error = outcome.get();
    if (error.kind == fault::ErrorKind::deadline_exceeded) {
      active_.group->abort("the members did not exchange their link rates: " + error.text);
    }
    return !error;
  }

  // Returns the rows of the ranks that took part, or none after an error.
  std::map<std::uint32_t, Row> gather(Row own) {
    own.push_back(static_cast<float>(active_.ring.rank));  // tells a real row from a substitute
    std::vector<Row> rows(active_.ring.size, own);
    std::vector<Buffer> outputs(rows.size());
    std::ranges::transform(rows, outputs.begin(), bufferOf);
    const RoundShape shape{.kind = OpKind::allgather, .numel = own.size()};
    std::map<std::uint32_t, Row> out;
    if (!complete(start(agreedGather(active_.ring, shape, bufferOf(own), outputs)))) return out;
    for (std::uint32_t r = 0; r < rows.size(); ++r) {
      rates_[r].present = rows[r].back() == static_cast<float>(r) && !met_.absent.contains(Rank{r});
      if (rates_[r].present) out.emplace(r, rows[r]);
    }
    return out;
  }

  // Each of the `roots` broadcasts its row. That of a root that has failed has only zeros.
  std::optional<std::map<std::uint32_t, Row>> broadcast(const std::vector<Rank>& roots,
                                                        const Row& own) {
    std::map<std::uint32_t, Row> rows;
    std::vector<std::future<fault::RoundError>> outcomes;
    for (const Rank root : roots) {
      Row& row = rows[root.value] = root.value == active_.ring.rank ? own : Row(own.size());
      if (row.empty()) continue;
      RoundShape shape{.kind = OpKind::broadcast, .numel = row.size()};
      shape.root = root.value;
      outcomes.push_back(start(agreedBroadcast(active_.ring, shape, bufferOf(row))));
    }
    bool well = true;  // all must end before their rows are freed
    for (auto& outcome : outcomes) well = complete(std::move(outcome)) && well;
    return well ? std::optional(std::move(rows)) : std::nullopt;
  }

  std::map<std::string, control::LinkInfo> measuredLinks() const {
    const auto deadline = std::chrono::steady_clock::now() + kRoundTripWait;
    while (true) {
      auto links = process_.links().byRecord();
      const auto measuring = [&](const std::string& record) {
        const auto link = links.find(record);
        return link != links.end() && link->second.state == "up" && link->second.measuring;
      };
      if (std::ranges::none_of(met_.records, measuring)) return links;
      if (std::chrono::steady_clock::now() >= deadline) return links;
      std::this_thread::sleep_for(10ms);
    }
  }

  bool shareLinks() {
    const auto links = measuredLinks();
    const auto hosts = hostsOf(met_);
    bool direct = true;
    std::size_t forwarded = 0;
    Duration longest{};
    for (std::uint32_t r = 0; r < met_.records.size(); ++r) {
      const auto link = links.find(met_.records[r]);
      if (link == links.end() || met_.absent.contains(Rank{r})) continue;
      if (hosts[r] == hosts[active_.ring.rank]) continue;
      if (rates_[r].miner && rates_[active_.ring.rank].miner) continue;  // they exchange no tensors
      direct = direct && (rates_[r].miner || !link->second.relayed);
      forwarded += link->second.relayed ? 1 : 0;
      longest = std::max(longest, link->second.round_trip);
      if (!link->second.relayed) neighbours_.push_back(r);
    }
    // A few miners behind strict firewalls must not cost a validator its share. If it reaches most
    // members only through forwarders, though, its share would pass their links twice.
    direct = direct && forwarded <= neighbours_.size();
    const auto rows = gather({direct ? 1.0F : 0.0F, static_cast<float>(toSeconds(longest)),
                              static_cast<float>(process_.linkRate())});
    for (const auto& [rank, row] : rows) {
      rates_[rank].direct = row[0] != 0;
      if (!rates_[rank].miner) round_trip_ = std::max(round_trip_, fromSeconds(atMost(row[1], 1)));
      setRate(rank, row[2]);
    }
    return !rows.empty();
  }

  // All members send to all others at once, as they do in an all-reduce.
  bool measureRates() {
    std::vector<std::string> records(neighbours_.size());
    std::ranges::transform(neighbours_, records.begin(), [&](auto r) { return met_.records[r]; });
    const auto sent =
        process_.links().measure(records, std::clamp<Duration>(20 * round_trip_, 2s, 4s));
    Row to_all(rates_.size());
    for (std::size_t i = 0; i < sent.size(); ++i) {
      to_all[neighbours_[i]] = static_cast<float>(sent[i]);
    }
    const auto ratesTo = [&](const std::vector<Rank>& ranks) {
      Row row(ranks.size());
      std::ranges::transform(ranks, row.begin(), [&](Rank rank) { return to_all[rank.value]; });
      return row;
    };
    // Miners send each other nothing, so only validators need an entry for each miner.
    const ContributorSet members = ContributorSet::firstN(active_.ring.size) - met_.absent;
    const std::vector<Rank> miners = minersOf(met_).ranks();
    const std::vector<Rank> validators = (members - minersOf(met_)).ranks();
    const auto to_miners = broadcast(validators, ratesTo(miners));
    if (!to_miners) return false;
    const auto rows = gather(ratesTo(validators));
    std::vector<double> ups(rates_.size());
    std::vector<double> downs(rates_.size());
    const auto add = [&](std::uint32_t from, const std::vector<Rank>& to, const Row& row) {
      for (std::size_t i = 0; i < to.size(); ++i) {
        if (!rows.contains(to[i].value)) continue;
        ups[from] += atMost(row[i], kFastestRate);
        downs[to[i].value] += atMost(row[i], kFastestRate);
      }
    };
    for (const auto& [rank, row] : rows) {
      add(rank, validators, row);
      if (to_miners->contains(rank)) add(rank, miners, to_miners->at(rank));
    }
    for (const auto& [rank, row] : rows) {
      const double up = ups[rank];
      const double down = downs[rank];
      // `down` adds up different periods of the senders, so only a clear difference counts.
      setRate(rank, down < 0.7 * up ? down : up);
    }
    process_.setLinkRate(rates_[active_.ring.rank].bytes_per_second);
    return !rows.empty();
  }

  void setRate(std::uint32_t rank, double rate) {
    rates_[rank].bytes_per_second = rate > 0 ? std::clamp(rate, kSlowestRate, kFastestRate) : 0;
  }

  Process& process_;
  const ActiveGroup& active_;
  const Rendezvous& met_;
  const Millis timeout_;
  std::vector<MemberRate> rates_;
  std::vector<std::uint32_t> neighbours_;  // on other hosts, with a direct link
  Duration round_trip_{};
  Seq last_;
};

}  // namespace

std::optional<Planned> agreeOnPlan(Process& process, const ActiveGroup& active,
                                   const Rendezvous& met, Measure measure, Millis timeout) {
  if (!active.internet) return std::nullopt;
  return Planning(process, active, met, timeout).run(measure);
}

}  // namespace papilio::pg
