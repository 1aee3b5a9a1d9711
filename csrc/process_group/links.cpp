#include "process_group/links.hpp"

#include <thread>

namespace papilio::pg {

void LinkClient::execute(std::function<void()> action) const {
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
  std::this_thread::sleep_for(duration / 2);  // TCP needs some round trips to find the rate
  auto before = byRecord();
  const auto begin = std::chrono::steady_clock::now();
  std::this_thread::sleep_for(duration / 2);
  auto after = byRecord();
  const double seconds = toSeconds(std::chrono::steady_clock::now() - begin);
  std::vector<double> rates;
  for (const auto& record : records) {
    const std::uint64_t first = before[record].delivered;
    rates.push_back(static_cast<double>(std::max(after[record].delivered, first) - first) /
                    seconds);
  }
  return rates;
}

}  // namespace papilio::pg
