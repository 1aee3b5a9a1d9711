// One strict collective: all members enter with the same shape, then exchange blocks in phases. It
// ends in the result, or in an error that names the culprit. Who fails it tells all.
#pragma once

#include <map>
#include <vector>

#include "fault/effects.hpp"
#include "fault/members.hpp"

namespace papilio::fault {

// What the engine tells the machine about a strict collective; sizes only, no memory.
struct StrictSpec {
  RoundShape shape;
  // phases[p][r]: blocks expected from rank r, and whether there is something to send to it.
  struct Exchange {
    std::uint32_t recv_blocks = 0;
    bool sends = false;
  };
  std::vector<std::vector<Exchange>> phases;
  bool needs_all = false;
  ContributorSet needed;
  std::uint64_t nbytes = 0;
};

// For a rank that enters and is gone here: it does not know, and must wait for nobody.
inline effect::SendControl refusal(const Members& members, Seq seq, Rank to) {
  return {to, msg::Quit{seq, members.goneReason(to), only(to)}};
}

class StrictRound {
 public:
  // It begins with the first that comes, this rank or another.
  StrictRound(const Members& members, Seq seq, Effects& out)
      : members_(members), seq_(seq), out_(out) {}

  // The local rank. With an `error` it is over at once.
  void enter(StrictSpec spec, SchemaHash schema, RoundError error = {});
  void fail(RoundError error);  // because of the ranks that it names, else of this one

  void hear(Rank from, const msg::Enter& enter);
  void hear(Rank from, const msg::Quit& quit);
  void onGone(Rank rank);
  // Is this block expected? Then place it; onPlaced() once it is verified and copied.
  bool wants(Rank from, std::uint16_t phase, std::uint32_t index) const;
  void onPlaced(Rank from, std::uint16_t phase, std::uint32_t index);
  // All blocks of a SendBlocks effect were staged: the user's memory is not needed for it any more.
  void onPosted(Rank to, std::uint16_t phase);

  bool entered() const { return !counted_on_.empty(); }
  bool runs() const { return entered() && !end_; }
  const std::optional<effect::Finish>& end() const { return end_; }
  const RoundShape& shape() const { return spec_.shape; }
  SchemaHash schema() const { return schema_; }
  ContributorSet owing() const;  // they have not entered, or not given or taken their data

 private:
  struct Phase {
    std::vector<std::vector<bool>> got;  // by rank and block
    ContributorSet lacks;                // not all blocks of these
    ContributorSet offered;              // what there is for these was given to the engine, …
    ContributorSet unsent;               // … which has yet to post it
  };
  void look();
  void admit(Rank from, const msg::Enter& enter);
  void advance();
  void failWithout(const ContributorSet& gone, const char* what);
  bool failAsOutvoted(const ContributorSet& wrong);
  void failWith(Rank from, const msg::Quit& quit);
  void finish(RoundError error, const ContributorSet& culprits);

  const Members& members_;
  Seq seq_;
  Effects& out_;
  StrictSpec spec_;
  SchemaHash schema_;
  std::map<Rank, msg::Enter> enters_;
  std::map<Rank, msg::Quit> quits_;
  ContributorSet counted_on_;  // at the entry, this rank too
  ContributorSet awaited_;     // of those
  ContributorSet there_;       // they have entered with the same; some may be gone since
  std::vector<Phase> phases_;
  std::uint16_t phase_ = 0;  // the one whose data is being collected
  std::optional<effect::Finish> end_;
};

}  // namespace papilio::fault
