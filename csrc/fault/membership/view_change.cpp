#include "fault/membership/view_change.hpp"

#include <algorithm>

#include "fault/mutant.hpp"

namespace papilio::fault {

namespace {
// A miner that is further ahead of the validators misses the view, so it cannot postpone it.
constexpr std::uint64_t kLongestLead = 16;  // boundaries
}  // namespace

void ViewChange::hear(Rank from, const msg::Next& announcement) {
  if (validators().contains(from)) announcements_[from] = announcement;
  if (miners_.contains(from)) miners_reached_[from] = announcement.reached;
}

void ViewChange::onAhead(Rank rank) {
  if (validators().contains(rank)) ahead_.insert(rank);
}

// Who is ahead has given this rank up. The larger part decides.
bool ViewChange::behind() const {
  return !in_.contains(me_) || ahead_.count() >= (validators() - ahead_).count();
}

// No view can begin without boundaries, and a rank that has reached none may never reach one. The
// coordinator must know of joiners, or it would propose a view without them.
bool ViewChange::needed(std::uint64_t reached) const {
  return !announcements_.empty() || ((misses_ || !ahead_.empty()) && reached != 0) ||
         (lowest(validators(), me_) == me_ && !joiners().empty());
}

bool ViewChange::look(std::uint64_t reached) {
  if (behind() || (!announcement_ && !needed(reached))) return false;
  const auto before = announcement_;
  if (!announcement_) announcement_ = {me_, reached};
  if (miners_.contains(me_)) {
    if (!announcement_->view) announcement_->view = confirmed();
    return !before;
  }
  const Rank coordinator = announcement_->coordinator = lowest(validators(), me_);
  if (coordinator == me_ && !announcement_->view) announcement_->view = make();
  for (const auto& [rank, announcement] : announcements_) {
    const bool counts = (rank == coordinator && announcement.coordinator == coordinator) ||
                        PAPILIO_MUTANT(a_view_comes_from_its_coordinator);
    if (counts && !announcement_->view) announcement_->view = announcement.view;
  }
  return announcement_ != before;
}

std::optional<NextView> ViewChange::confirmed() const {
  std::optional<NextView> view;
  for (const Rank rank : validators().ranks()) {
    const auto announcement = announcements_.find(rank);
    if (announcement == announcements_.end() || !announcement->second.view) return std::nullopt;
    if (view && view != announcement->second.view) return std::nullopt;
    view = announcement->second.view;
  }
  return view;
}

// Of the parties whose slots are all free, in ascending order.
std::vector<Joiner> ViewChange::joiners() const {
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

std::optional<NextView> ViewChange::make() const {
  if (!lacks().empty() || !quorate()) return std::nullopt;
  NextView out{announcement_->reached + 1, in_, joiners()};
  for (const auto& [rank, announcement] : announcements_) {
    if (!in_.contains(rank)) continue;
    if (announcement.view && !PAPILIO_MUTANT(a_view_that_one_has_stays)) return announcement.view;
    out.step = std::max(out.step, announcement.reached + 1);
  }
  const std::uint64_t furthest = out.step + kLongestLead;
  for (const auto& [rank, reached] : miners_reached_) {
    if (in_.contains(rank) && reached < furthest) out.step = std::max(out.step, reached + 1);
  }
  for (const Joiner& joiner : out.joiners) out.members.insert(joiner.rank);
  return out;
}

ContributorSet ViewChange::lacks() const {
  if (!announcement_ || behind()) return {};
  if (miners_.contains(me_)) return announcement_->view ? ContributorSet{} : validators();
  if (!announcement_->view && announcement_->coordinator != me_)
    return only(announcement_->coordinator);
  ContributorSet out = (announcement_->view ? validators() : in_) - only(me_);
  for (const auto& [rank, reached] : miners_reached_) out.erase(rank);
  for (const auto& [rank, announcement] : announcements_) {
    if (announcement_->view ? announcement.view == announcement_->view
                            : announcement.coordinator == me_)
      out.erase(rank);
  }
  return out;
}

// A rank may be evicted without knowing it, and have a view that no other rank has. It therefore
// enters a view only after all ranks have announced it.
std::optional<Boundary> ViewChange::at(std::uint64_t step) const {
  using Kind = Boundary::Kind;
  const NextView* view = announcement_ && announcement_->view ? &*announcement_->view : nullptr;
  if (behind() || (view != nullptr && (!stays(*view, me_) || step > view->step))) {
    return Boundary{Kind::expelled, {0, (in_ | ahead_) - only(me_), {}}, {}};
  }
  if (!announcement_ || (view != nullptr && step < view->step)) return Boundary{};
  if (view == nullptr && !quorate()) return Boundary{Kind::undecided, {}, members_ - in_};
  const bool sure = lacks().empty() || PAPILIO_MUTANT(a_view_begins_when_all_have_it);
  if (view == nullptr || !sure) return std::nullopt;
  return Boundary{Kind::install, *view, {}};
}

}  // namespace papilio::fault
