// Ranks that average numbers, a network, and what may befall them; and what has to be true whatever
// happens. The payload of a chunk is one number, whose sum proves who is in it.
#pragma once

#include <functional>
#include <map>
#include <memory>
#include <set>
#include <string>
#include <vector>

#include "core/credit_queue.hpp"
#include "fault/membership/view_change.hpp"
#include "fault/protocol/machine.hpp"
#include "sim/event_queue.hpp"
#include "sim/random.hpp"

namespace papilio::fault::protocol {

using sim::EventQueue;
using sim::Instant;
using sim::Random;

struct Job {
  std::uint32_t size = 4;
  std::uint64_t rounds = 30;
  std::uint32_t depth = 1;  // calls in flight
  Duration patience = 500ms;
  Duration compute = 2ms;
  std::vector<std::uint32_t> hosts;  // as Settings
  bool hierarchical = false;
  bool shares = false;      // ranks of a host have summed before
  std::uint64_t numel = 0;  // of every round; 0: of any size
  bool mixed = false;       // any collective, not averages alone
  bool returns = false;
  Duration busy_limit{};
  ContributorSet returned{};
  bool views = false;  // a boundary follows each round; the job ends where the next view begins
  const LinkPlans* plans = nullptr;
  ContributorSet miners{};
  double damage = 0;  // of data messages
};

class World {
 public:
  World(Job job, std::uint64_t seed, bool tells = false);

  // Faults, now.
  void kill(Rank rank);
  void freeze(Rank rank, Duration length);
  void leave(Rank rank);
  void abort(Rank rank);  // it ends what it is in, and leaves soon
  // Nothing gets through in that direction; a connection breaks after a while.
  void block(Rank from, Rank to, Duration length, bool data_alone = false);
  // The rank takes its peer for lost and sends it no more data, but the connection still works.
  void giveUp(Rank rank, Rank peer);
  void away(Rank rank, Duration length);  // its script does something else
  void excuse(Rank rank, Duration length);
  void expel(Rank by, const ContributorSet& ranks);
  void slow(Rank from, Rank to, Duration each);  // a data message takes that long
  void wrong(Rank rank);                         // another model from its next round on
  // All links of the rank take that long for 256 KiB, and are congested. Data behind a lost packet
  // waits for up to `stall`, so both data and control messages arrive late and in bursts.
  void congest(Rank rank, Duration chunk, Duration stall);
  void lie(Rank miner);                 // it forges messages from now on
  void withhold(Rank rank, Rank from);  // its data no longer arrives there
  void after(Duration delay, std::function<void()> action) {
    queue_.after(delay, std::move(action));
  }
  // When that rank sends a result the next time.
  void whenAnswering(Rank rank, std::function<void()> action);
  void blame(Rank rank) { guilty_.insert(rank); }

  // Until nothing happens any more. Then everything that was promised is looked at.
  void run();
  void fail(const std::string& what) { violations_.push_back(what); }
  const std::vector<std::string>& violations() const { return violations_; }
  const std::vector<std::string>& lines() const { return lines_; }
  std::uint64_t controls() const { return controls_; }
  std::uint64_t returned() const { return returned_; }
  bool changedView() const;
  const std::optional<NextView>& view(Rank rank) const { return nodes_[rank.value].view; }
  // The live members at the moment at which that rank entered its view.
  const ContributorSet& remaining(Rank rank) const { return nodes_[rank.value].remaining; }
  Duration longest(Rank rank) const { return nodes_[rank.value].longest; }
  bool in(Rank rank) const { return alive(rank) && !nodes_[rank.value].machine->out(); }
  bool done(Rank rank) const;
  bool succeeded(Rank rank) const { return in(rank) && !nodes_[rank.value].failed; }
  const ContributorSet& diverged() const { return diverged_; }  // evicted for that reason
  Rank random() { return Rank{random_.rank(job_.size)}; }

 private:
  static constexpr Duration kBreak = 3s;
  using Key = std::pair<Seq, ChunkIndex>;
  using Place = std::tuple<Seq, SchemaHash, ChunkIndex>;
  struct Returned {
    bool good = false;
    std::uint64_t next = 0;  // the round that the rank had yet to enter then
    std::map<ChunkIndex, std::int64_t> values;
  };
  struct Node {
    std::unique_ptr<Machine> machine;
    std::optional<ViewChange> view_change;
    std::optional<NextView> view;  // that it has entered
    ContributorSet remaining;
    bool dead = false, left = false;
    Seq wrong_from{~0ULL};  // its model from there on
    Instant frozen_until{}, frozen_at{};
    Duration slept{};  // its clock stands still meanwhile
    std::vector<std::function<void()>> backlog;
    std::uint64_t next = 1, finished = 0;
    bool computing = false, failed = false;
    Duration pause{}, longest{};
    std::map<Place, std::int64_t> results;                // kept
    std::map<Key, std::pair<std::int64_t, Made>> memory;  // the user's
    std::map<Place, std::map<Rank, std::pair<std::int64_t, ContributorSet>>> given;
    std::map<std::uint32_t, CreditQueue> contributions;  // by receiver
    std::map<Seq, Instant> entered;
    std::map<Seq, Returned> returns;
    std::function<void()> answering;
    Instant armed = Instant::max();
  };
  struct Link {
    Instant free[2]{};  // when the newest control and data messages arrive
    Instant blocked_until[2]{};
    Duration each{}, chunk{}, stall{};
    bool broken = false;
    std::uint64_t blocks = 0;
  };

  bool alive(Rank rank) const { return !nodes_[rank.value].dead && !nodes_[rank.value].left; }
  Time clock(Rank rank) const;
  RoundShape shapeOf(Rank rank, Seq seq) const;
  Layout layoutOf(const RoundShape& shape, Seq seq) const;
  // That rank's contribution to a chunk.
  std::int64_t input(Rank rank, Seq seq, ChunkIndex chunk) const;
  ChunkIndex inTensor(Rank rank, Seq seq, ChunkIndex chunk) const;  // in whichever pass
  Place keyOf(Rank rank, Seq seq, ChunkIndex chunk) const;
  std::int64_t kept(Rank rank, Seq seq, ChunkIndex chunk);
  std::int64_t summed(const ContributorSet& ranks, Seq seq, ChunkIndex chunk) const;
  ContributorSet hostOf(Rank rank) const;
  void sendContributions(Rank me);
  void onAnswered(Rank me, Seq seq, ChunkIndex chunk);
  void sendContribution(Rank me, Rank to, Seq seq, ChunkIndex chunk);
  void on(Rank rank, std::function<void()> action);
  void flush(Rank rank);
  bool vote(Rank rank);
  void checkViews();
  void arm(Rank rank);
  void compute(Rank rank);
  // Sends a data message with so many bytes of payload, or a control message if there is no size.
  void send(Rank from, Rank to, std::optional<std::uint64_t> data, std::function<void()> arrives);
  void giveSignsOfLife();
  ContributorSet anyRanks();
  Status falsified(Status status);
  void forge(Rank miner, Rank to);
  void breaks(Rank a, Rank b);
  void perform(Rank me, const effect::SendContribution& e);
  void perform(Rank me, const effect::SendResult& e);
  void perform(Rank me, const effect::Reduce& e);
  void perform(Rank me, const effect::Apply& e);
  void perform(Rank me, const effect::Release& e);
  void perform(Rank me, const effect::Forget& e);
  void perform(Rank me, const effect::SendControl& e);
  void perform(Rank me, const effect::Finish& e);
  void perform(Rank me, const effect::Waits& e);
  void perform(Rank me, const effect::Lost& e);
  bool guilty(Rank rank) const;
  bool endsOut(Rank rank, Seq seq, Rank other) const;
  void check();
  void say(Rank rank, const std::string& what);

  Job job_;
  EventQueue queue_;
  Random random_;
  bool tells_;
  std::vector<Node> nodes_;
  std::vector<Link> links_;
  ContributorSet guilty_, liars_, diverged_;
  std::vector<std::string> violations_, lines_;
  std::uint64_t controls_ = 0, returned_ = 0;
};

}  // namespace papilio::fault::protocol
