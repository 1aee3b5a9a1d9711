#include "core/link_plan.hpp"

#include <algorithm>
#include <numeric>
#include <tuple>

#include "core/layout.hpp"

namespace papilio {

namespace {

constexpr double kAssumedRate = 125'000;  // bytes per second of a member that was not measured
constexpr double kSimilar = 0.7;
constexpr double kLoad = 0.97;  // of the measured rates, so that queues stay empty

double rateOf(const MemberRate& member) {
  return member.bytes_per_second > 0 ? member.bytes_per_second : kAssumedRate;
}

double total(const std::vector<double>& values) {
  return std::accumulate(values.begin(), values.end(), 0.0);
}

// Shares would amplify the noise of a measurement, so members with similar rates get their median.
std::vector<MemberRate> levelled(std::span<const MemberRate> measured) {
  std::vector<MemberRate> members(measured.begin(), measured.end());
  std::vector<double*> rates;
  for (MemberRate& member : members) {
    if (member.present) rates.push_back(&member.bytes_per_second);
  }
  std::ranges::sort(rates, [](const double* a, const double* b) { return *a > *b; });
  for (auto first = rates.begin(), end = first; first != rates.end(); first = end) {
    end = std::find_if(first, rates.end(),
                       [&](const double* one) { return *one < kSimilar * **first; });
    const double median = (*first[(end - first - 1) / 2] + *first[(end - first) / 2]) / 2;
    std::for_each(first, end, [&](double* one) { *one = median; });
  }
  return members;
}

// Of n members, one with the share x moves 1 + (n - 2) x tensors each way. The result is not
// normalized.
std::vector<double> sharesOf(std::span<const MemberRate> members, double present) {
  const auto merit = [](const MemberRate& one) {
    return std::tuple{one.present, !one.miner, one.direct};
  };
  const auto best = merit(*std::ranges::max_element(members, {}, merit));
  std::vector<double> eligible;
  double capacity = 0;
  double time = 0;
  for (const MemberRate& member : members) {
    eligible.push_back(merit(member) == best ? 1 : 0);
    capacity += eligible.back() * rateOf(member);
    if (member.present) time = std::max(time, 1 / rateOf(member));
  }
  if (present <= 2) return eligible;
  time = std::max(time, (present - 2 + total(eligible)) / capacity);
  std::vector<double> shares = eligible;
  for (std::size_t r = 0; r < shares.size(); ++r) {
    shares[r] *= std::max(time * rateOf(members[r]) - 1, 0.0);
  }
  // The last chunk of a tiny share would trickle at that share's pace and delay the round.
  const double least = total(shares) / total(eligible) / 4;
  for (double& share : shares) share = share < least ? 0 : share;
  return shares;
}

// The credits must cover three round trips. Larger chunks than necessary lengthen the round's end.
std::uint32_t chunkBytesFor(double rate, Duration round_trip, std::size_t slots) {
  const double wanted = rate * std::max(3 * toSeconds(round_trip) / kInternetCredits, 0.012);
  std::uint32_t bytes = 16 << 10;
  while (bytes < wanted && bytes < kMaxChunkBytes) bytes *= 2;
  return std::min(bytes, maxChunkBytes(static_cast<std::uint32_t>(slots), false));
}

}  // namespace

Rank LinkPlan::ownerAt(std::uint64_t position) const {
  return Rank{static_cast<std::uint32_t>(std::ranges::upper_bound(ends, position) - ends.begin())};
}

double LinkPlan::pace(Rank a, Rank b) const {
  return paced ? kLoad * (share(a) + share(b)) / seconds_per_byte : 0;
}

LinkPlan makePlan(std::span<const MemberRate> measured, Duration round_trip) {
  const std::vector<MemberRate> members = levelled(measured);
  const auto present = static_cast<double>(std::ranges::count(members, true, &MemberRate::present));
  const std::vector<double> shares = sharesOf(members, present);
  LinkPlan plan{{}, 0, 0, round_trip, true};
  const double whole = total(shares);
  double sum = 0;
  for (const double share : shares) {
    sum += share;
    plan.ends.push_back(static_cast<std::uint32_t>(sum / whole * LinkPlan::kWhole));
  }
  double largest = 0;
  for (Rank rank{0}; rank.value < members.size(); ++rank.value) {
    const MemberRate& member = members[rank.value];
    if (!member.present) continue;
    const double tensors = 1 + std::max(present - 2, 0.0) * plan.share(rank);
    plan.seconds_per_byte = std::max(plan.seconds_per_byte, tensors / rateOf(member));
    plan.paced = plan.paced && member.bytes_per_second > 0;
    largest = std::max(largest, plan.share(rank));
  }
  plan.chunk_bytes =
      plan.paced ? chunkBytesFor(largest / plan.seconds_per_byte, round_trip, members.size())
                 : 64 << 10;
  return plan;
}

}  // namespace papilio
