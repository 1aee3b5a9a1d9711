#include "fault/membership/ballot.hpp"

#include <algorithm>

#include "fault/mutant.hpp"

namespace papilio::fault {

namespace {
// A miner that is further ahead of the validators misses the view, so it cannot postpone it.
constexpr std::uint64_t kLongestLead = 16;  // boundaries
}  // namespace

void Ballot::hear(Rank from, const msg::Next& word) {
  if (validators().contains(from)) words_[from] = word;
  if (miners_.contains(from)) miners_reached_[from] = word.reached;
}

void Ballot::onAhead(Rank rank) {
  if (validators().contains(rank)) ahead_.insert(rank);
}

// Who is ahead has given this rank up. The larger part decides.
bool Ballot::behind() const {
  return !in_.contains(me_) || ahead_.count() >= (validators() - ahead_).count();
}

// Without boundaries no view can begin, and a rank that has reached none may never do. Of joiners
// the maker has to know: it would make a view without them.
bool Ballot::needed(std::uint64_t reached) const {
  return !words_.empty() || ((misses_ || !ahead_.empty()) && reached != 0) ||
         (lowest(validators(), me_) == me_ && !joiners().empty());
}

bool Ballot::look(std::uint64_t reached) {
  if (behind() || (!word_ && !needed(reached))) return false;
  const auto before = word_;
  if (!word_) word_ = {me_, reached};
  if (miners_.contains(me_)) {
    if (!word_->view) word_->view = confirmed();
    return !before;
  }
  const Rank maker = word_->maker = lowest(validators(), me_);
  if (maker == me_ && !word_->view) word_->view = make();
  for (const auto& [rank, word] : words_) {
    const bool counts =
        (rank == maker && word.maker == maker) || PAPILIO_MUTANT(a_view_comes_from_its_maker);
    if (counts && !word_->view) word_->view = word.view;
  }
  return word_ != before;
}

std::optional<NextView> Ballot::confirmed() const {
  std::optional<NextView> view;
  for (const Rank rank : validators().ranks()) {
    const auto word = words_.find(rank);
    if (word == words_.end() || !word->second.view) return std::nullopt;
    if (view && view != word->second.view) return std::nullopt;
    view = word->second.view;
  }
  return view;
}

// Of the parties whose slots are all free, in ascending order.
std::vector<Joiner> Ballot::joiners() const {
  std::vector<Joiner> out;
  ContributorSet taken = in_;
  for (const Party& party : wants_) {
    ContributorSet slots;
    for (const Joiner& joiner : party) slots.insert(joiner.rank);
    if ((slots - taken).count() != party.size()) continue;
    taken = taken | slots;
    out.insert(out.end(), party.begin(), party.end());
  }
  std::ranges::sort(out, {}, &Joiner::rank);
  return out;
}

std::optional<NextView> Ballot::make() const {
  if (!lacks().empty() || !quorate()) return std::nullopt;
  NextView out{word_->reached + 1, in_, joiners()};
  for (const auto& [rank, word] : words_) {
    if (!in_.contains(rank)) continue;
    if (word.view && !PAPILIO_MUTANT(a_view_that_one_has_stays)) return word.view;
    out.step = std::max(out.step, word.reached + 1);
  }
  const std::uint64_t furthest = out.step + kLongestLead;
  for (const auto& [rank, reached] : miners_reached_) {
    if (in_.contains(rank) && reached < furthest) out.step = std::max(out.step, reached + 1);
  }
  for (const Joiner& joiner : out.joiners) out.members.insert(joiner.rank);
  return out;
}

ContributorSet Ballot::lacks() const {
  if (!word_ || behind()) return {};
  if (miners_.contains(me_)) return word_->view ? ContributorSet{} : validators();
  if (!word_->view && word_->maker != me_) return only(word_->maker);
  ContributorSet out = (word_->view ? validators() : in_) - only(me_);
  for (const auto& [rank, reached] : miners_reached_) out.erase(rank);
  for (const auto& [rank, word] : words_) {
    if (word_->view ? word.view == word_->view : word.maker == me_) out.erase(rank);
  }
  return out;
}

// A rank may be out and not know it yet, with a view that nobody else has: it enters one only when
// all have said that they have it.
std::optional<Boundary> Ballot::at(std::uint64_t step) const {
  using Kind = Boundary::Kind;
  const NextView* view = word_ && word_->view ? &*word_->view : nullptr;
  if (behind() || (view != nullptr && (!stays(*view, me_) || step > view->step))) {
    return Boundary{Kind::expelled, {0, (in_ | ahead_) - only(me_), {}}, {}};
  }
  if (!word_ || (view != nullptr && step < view->step)) return Boundary{};
  if (view == nullptr && !quorate()) return Boundary{Kind::undecided, {}, members_ - in_};
  const bool sure = lacks().empty() || PAPILIO_MUTANT(a_view_begins_when_all_have_it);
  if (view == nullptr || !sure) return std::nullopt;
  return Boundary{Kind::install, *view, {}};
}

}  // namespace papilio::fault
