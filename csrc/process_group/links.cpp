#include "process_group/links.hpp"

#include <algorithm>
#include <numeric>
#include <thread>

namespace papilio::pg {

void LinkClient::execute(std::move_only_function<void()> action) const {
  const auto engine = engine_.lock();
  if (!engine || !engine->execute(std::move(action))) {
    throw std::runtime_error("papilio: the engine of this process has been shut down");
  }
}

control::Introduction LinkClient::introduce(const std::string& address) const {
  auto outcome = call([address](control::LinkService& links) {
    const auto promise = std::make_shared<std::promise<control::Introduction>>();
    links.introduce(address, [promise](const auto& result) { promise->set_value(result); });
    return promise->get_future();
  });
  try {
    return await(outcome);
  } catch (const std::future_error&) {
    throw std::runtime_error("papilio: the engine of this process was shut down while it dialed");
  }
}

std::map<std::string, control::LinkInfo> LinkClient::byRecord() const {
  std::map<std::string, control::LinkInfo> out;
  for (const auto& info : call([](const control::LinkService& links) { return links.list(); })) {
    out.emplace(info.record, info);
  }
  return out;
}

std::vector<double> LinkClient::measure(const std::vector<std::string>& records,
                                        Duration duration) const {
  call([records, duration](control::LinkService& links) {
    for (const auto& record : records) links.flood(record, duration);
  });
  // TCP needs some round trips to fill a link and backs off after losses, so the best period
  // counts.
  constexpr int kSamples = 40, kPeriod = 8;
  struct Sample {
    std::vector<double> bytes;
    std::chrono::steady_clock::time_point when;
  };
  const auto take = [records](const control::LinkService& links) {
    Sample sample{std::vector<double>(records.size()), std::chrono::steady_clock::now()};
    for (const auto& link : links.list()) {
      const auto place = std::ranges::find(records, link.record);
      if (place != records.end()) sample.bytes[place - records.begin()] = link.delivered;
    }
    return sample;
  };
  const auto total = [](const auto& all) { return std::accumulate(all.begin(), all.end(), 0.0); };
  std::vector<Sample> samples{call(take)};
  std::vector<double> rates(records.size());
  while (samples.size() <= kPeriod || samples.back().when < samples.front().when + duration) {
    std::this_thread::sleep_for(duration / kSamples);
    samples.push_back(call(take));
    if (samples.size() <= kPeriod) continue;
    const Sample &first = samples[samples.size() - 1 - kPeriod], &last = samples.back();
    std::vector<double> period(records.size());
    for (std::size_t i = 0; i < period.size(); ++i) {
      period[i] = std::max(last.bytes[i] - first.bytes[i], 0.0) / toSeconds(last.when - first.when);
    }
    if (total(period) > total(rates)) rates = period;
  }
  return rates;
}

}  // namespace papilio::pg
