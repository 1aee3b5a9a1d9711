// An accepted control frame encodes to the same bytes, and can be checked and described.
#include <algorithm>

#include "core/control_message.hpp"
#include "fuzz/fuzz.hpp"

namespace papilio::fuzz {

std::vector<Bytes> seeds() {
  NextView view;
  view.step = 7;
  view.members = ContributorSet::firstN(3);
  view.joiners.push_back({Rank{2}, "a record"});
  const std::vector<ControlBody> bodies{msg::Join{Rank{1}, 2},
                                        msg::Leave{},
                                        msg::Enter{},
                                        msg::Offer{},
                                        msg::Want{},
                                        msg::Quit{},
                                        msg::Ask{},
                                        msg::Status{},
                                        msg::Out{{}, Reason::schema, RoundShape{}, RoundShape{}},
                                        msg::Next{Rank{0}, 7, view},
                                        msg::FastPathMemory{}};
  require(bodies.size() == std::variant_size_v<ControlBody>);
  std::vector<Bytes> out;
  for (const auto& body : bodies) out.push_back(encode({GroupId{1}, body}));
  return out;
}

bool parseOne(std::span<const std::byte> input) {
  const auto message = parseControl(input);
  if (!message) return false;
  require(std::ranges::equal(encode(*message), input));
  require(fitsGroup(message->body, kMaxRanks));
  require(!describe(message->body).empty());
  return true;
}

}  // namespace papilio::fuzz
