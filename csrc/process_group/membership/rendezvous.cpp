#include "process_group/membership/rendezvous.hpp"

#include <c10/util/Exception.h>

#include <cstdlib>
#include <limits>
#include <map>
#include <optional>
#include <sstream>

#include "control/control_plane.hpp"
#include "control/hello.hpp"
#include "core/hash.hpp"
#include "core/release.hpp"
#include "process_group/membership/failed_start.hpp"

// Rank 0 calls, the others answer, rank 0 writes down who has come. Every call has a number, so
// that a group that is created again, in the same processes or in new ones, finds nobody of the
// one before: an answer is given only to a call that is there, and a new call ends the old one.
namespace papilio::pg {

namespace {

using Clock = std::chrono::steady_clock;
using Millis = std::chrono::milliseconds;

constexpr const char* kCalls = "papilio/calls";
constexpr const char* kOver = "over";             // in the place of the list: there is a newer call
constexpr std::string_view kFailed = "failed: ";  // likewise, followed by rank 0's signed error
constexpr Millis kSilence{10'000};                // of a wait, before it says who is missing

std::string placeOf(std::int64_t call) { return "papilio/" + std::to_string(call); }
std::string listOf(std::int64_t call) { return placeOf(call) + "/all"; }
std::string keyOf(std::int64_t call, int rank) {
  return placeOf(call) + "/rank/" + std::to_string(rank);
}

struct Published {
  std::string version;
  int size = 0;
  std::uint64_t number = 0;  // of the group, in its process
  std::string hierarchy;
  std::string secret_origin;
  std::string record;
  bool authentic = true;  // it was signed with this process's secret
};

// One line of tab-separated fields. A list is the signed lines of all ranks.
std::string encodePublished(const Published& value) {
  return value.version + "\t" + std::to_string(value.size) + "\t" + std::to_string(value.number) +
         "\t" + value.hierarchy + "\t" + value.secret_origin + "\t" + value.record;
}

Published readPublished(const JobSecret& secret, std::int64_t call, int rank,
                        const std::string& entry) {
  Published out;
  out.authentic = secret.verify(keyOf(call, rank), entry).has_value();
  std::istringstream in(JobSecret::unverified(entry));
  std::string size, number;
  for (auto* field :
       {&out.version, &size, &number, &out.hierarchy, &out.secret_origin, &out.record}) {
    std::getline(in, *field, '\t');
  }
  char* end_of_size = nullptr;
  char* end_of_number = nullptr;
  out.size = static_cast<int>(std::strtol(size.c_str(), &end_of_size, 10));
  out.number = std::strtoull(number.c_str(), &end_of_number, 10);
  TORCH_CHECK_WITH(
      DistBackendError, !out.record.empty() && *end_of_size == '\0' && *end_of_number == '\0',
      "papilio: the store entry of rank ", rank,
      " is corrupted; is another program, or another version of papilio, using the same store?");
  return out;
}

std::vector<Published> readList(const JobSecret& secret, std::int64_t call,
                                const std::string& text) {
  std::istringstream in(text);
  std::vector<Published> out;
  for (std::string entry; std::getline(in, entry);) {
    out.push_back(readPublished(secret, call, static_cast<int>(out.size()), entry));
  }
  return out;
}

// Throws when the two can not be in one group. `joins`: that group is running already.
void requireAgreement(const Published& mine, int rank, const Published& theirs, int r,
                      bool joins = false) {
  TORCH_CHECK_WITH(DistBackendError, theirs.authentic, "papilio: rank ", r,
                   " has another job secret (from ", theirs.secret_origin, ") than this rank ",
                   rank, " (from ", mine.secret_origin,
                   "), or its entry in the store was changed; set the same PAPILIO_SECRET, or a "
                   "PAPILIO_SECRET_FILE with the same content, on all ranks");
  TORCH_CHECK_WITH(DistBackendError, theirs.version == mine.version, "papilio: rank ", r, " runs ",
                   control::printable(std::as_bytes(std::span(theirs.version))), ", this rank ",
                   rank, " runs ", mine.version, "; ",
                   joins ? adviseJobVersion(theirs.version, mine.version)
                         : adviseCommonVersion(theirs.version, mine.version));
  TORCH_CHECK_WITH(DistBackendError, theirs.size == mine.size, "papilio: rank ", r,
                   " was started with world size ", theirs.size, ", this rank ", rank, " with ",
                   mine.size, "; start all ranks with the same world size");
  TORCH_CHECK_WITH(
      DistBackendError, theirs.hierarchy == mine.hierarchy, "papilio: rank ", r,
      " was started with hierarchy='", theirs.hierarchy, "', this rank ", rank, " with '",
      mine.hierarchy,
      "'; set PAPILIO_HIERARCHY, and what else is named here, to the same on all ranks");
}

// One process at the store: what it says there, and until when it waits.
class Visit {
 public:
  Visit(c10d::Store& store, const JobSecret& secret, int rank, Published mine, Millis limit)
      : store_(store), secret_(secret), rank_(rank), mine_(std::move(mine)), limit_(limit) {}

  // Takes part in the next call. `last`: the newest one so far, `ended`: it has its list.
  Rendezvous meet(std::int64_t last, bool ended) {
    const std::int64_t number =
        rank_ == 0 ? call() : answer(ended ? last + 1 : std::max<std::int64_t>(last, 1));
    try {
      return outcome(number);
    } catch (const c10::DistBackendError&) {
      awaitReaders(store_, placeOf(number), Rank{static_cast<std::uint32_t>(rank_)},
                   arrived(number));
      throw;
    }
  }

  // Reads and authenticates the list of a call that has ended.
  Rendezvous outcome(std::int64_t number, bool joins = false) {
    const std::string list = store_.get_to_str(listOf(number));
    if (list.starts_with(kFailed)) {
      const auto why = secret_.verify(listOf(number), list.substr(kFailed.size()));
      if (rank_ != 0) missing(number);  // names a disagreement from this rank's point of view
      C10_THROW_ERROR(DistBackendError, why.value_or("papilio: the start of rank 0 has failed") +
                                            (rank_ == 0 ? "" : " (reported by rank 0)"));
    }
    Rendezvous out;
    for (const Published& member : readList(secret_, number, list)) {
      requireAgreement(mine_, rank_, member, static_cast<int>(out.records.size()), joins);
      out.records.push_back(member.record);
    }
    TORCH_CHECK_WITH(DistBackendError, std::ssize(out.records) == mine_.size, "papilio: rank ",
                     rank_, " found a list of ", out.records.size(), " members in the store, not ",
                     mine_.size, "; is another program using the same store?");
    const auto hash = hashBytes(list);
    out.id = GroupId{static_cast<std::uint32_t>(hash ^ (hash >> 32))};
    // Signatures cover the key, so the hash keeps entries of other groups and jobs from verifying.
    out.place = "papilio/group-" + std::to_string(hash) + "/" + std::to_string(number);
    return out;
  }

 private:
  void publish(std::int64_t number) {
    const std::string key = keyOf(number, rank_);
    store_.set(key, secret_.sign(key, encodePublished(mine_)));
  }

  ContributorSet arrived(std::int64_t number) {
    ContributorSet out;
    try {
      for (int r = 0; r < std::min<int>(mine_.size, kMaxRanks); ++r) {
        if (store_.check({keyOf(number, r)})) out.insert(Rank{static_cast<std::uint32_t>(r)});
      }
    } catch (const std::exception&) {
      // The end of the store must not replace the error that is being reported.
    }
    return out;
  }

  std::int64_t call() {
    const std::int64_t number = store_.add(kCalls, 1);
    if (number > 1 && store_.compareSet(listOf(number - 1), "", kOver) == kOver) {
      store_.set(keyOf(number - 1, 0), kOver);  // for who waits for it
    }
    publish(number);
    std::vector<std::string> keys;
    for (int r = 0; r < mine_.size; ++r) keys.push_back(keyOf(number, r));
    std::string list;
    try {
      await(keys, number);
      for (const auto& key : keys) list += store_.get_to_str(key) + "\n";
    } catch (const c10::DistBackendError& error) {
      list = std::string(kFailed) + secret_.sign(listOf(number), error.what_without_backtrace());
    }
    requireOnlyOne(store_.compareSet(listOf(number), "", list) == list);
    return number;
  }

  std::int64_t answer(std::int64_t number) {
    const std::string comers = "papilio/comers/" + std::to_string(rank_);
    const std::int64_t turn = store_.add(comers, 1);
    while (true) {
      await({keyOf(number, 0)}, number);
      publish(number);
      await({listOf(number)}, number);
      if (store_.get_to_str(listOf(number)) != kOver) return number;
      // A process of an earlier attempt that has not ended yet must not answer for its successor.
      requireOnlyOne(store_.add(comers, 0) == turn);
      ++number;
    }
  }

  void requireOnlyOne(bool only) const {
    TORCH_CHECK_WITH(DistBackendError, only, "papilio: another process registered as rank ", rank_,
                     " while this one waited for the group; unless this one is left over from an "
                     "earlier start, two processes have the same RANK");
  }

  void await(const std::vector<std::string>& keys, std::int64_t number) {
    const auto silence = std::min(until_, begun_ + kSilence);
    if (pollArrival(keys, silence)) return;
    if (silence < until_) {
      TORCH_WARN("papilio: rank ", rank_, " waits for ", missing(number),
                 " at the store, for at most ", limit_.count() / 1000, " s");
      if (pollArrival(keys, until_)) return;
    }
    C10_THROW_ERROR(DistBackendError,
                    "papilio: " + missing(number) + " did not show up at the store within " +
                        std::to_string(limit_.count() / 1000) +
                        " s; was it started, with the same world size and MASTER_ADDR/PORT?");
  }

  bool pollArrival(const std::vector<std::string>& keys, Clock::time_point until) {
    const auto left = std::chrono::duration_cast<Millis>(until - Clock::now());
    try {
      store_.wait(keys, std::max(left, Millis{1}));
      return true;
    } catch (const std::exception& error) {
      return has(keys, error.what());
    }
  }

  bool has(const std::vector<std::string>& keys, const char* before = "") {
    try {
      return store_.check(keys);
    } catch (const std::exception& error) {
      C10_THROW_ERROR(DistBackendError,
                      std::string("papilio: the rendezvous store does not answer: ") +
                          (*before != '\0' ? before : error.what()));
    }
  }

  // "rank 2, 3". One that is there, but can not be in the group, explains it better: throws then.
  std::string missing(std::int64_t number) {
    if (rank_ == 0) requireOnlyOne(store_.add(kCalls, 0) == number);
    std::string out;
    for (int r = 0; r < mine_.size; ++r) {
      if (r == rank_) continue;
      if (!has({keyOf(number, r)})) {
        out += (out.empty() ? "rank " : ", ") + std::to_string(r);
        if (r == 0) break;  // the others answer to it
        continue;
      }
      const auto text = store_.get_to_str(keyOf(number, r));
      if (text == kOver) continue;
      requireAgreement(mine_, rank_, readPublished(secret_, number, r, text), r);
    }
    return out.empty() ? "rank 0 (it registered, then stopped responding)" : out;
  }

  c10d::Store& store_;
  const JobSecret& secret_;
  int rank_;
  Published mine_;
  Millis limit_;
  Clock::time_point begun_ = Clock::now();
  Clock::time_point until_ = begun_ + limit_;
};

// Has another process met the others as this rank, for this very group? A process that creates
// groups one after the other has given the earlier ones a lower number.
bool hasPredecessor(const JobSecret& secret, std::int64_t call, const std::string& list,
                    std::size_t rank, const Published& mine) {
  if (list == kOver || list.starts_with(kFailed)) return false;
  const auto members = readList(secret, call, list);
  return rank < members.size() && members[rank].record != mine.record &&
         members[rank].number >= mine.number;
}

}  // namespace

// On a single node, `papilio run` sets torchrun's variable only for the script's sake.
bool allStartAnew() {
  const auto has = [](const char* name) { return std::getenv(name) != nullptr; };
  return has("TORCHELASTIC_RUN_ID") && (!has("PAPILIO_LAUNCHER") || has("PAPILIO_LAUNCH"));
}

Rendezvous meet(c10d::Store& store, const JobSecret& secret, int rank, int size,
                const std::string& record, const std::string& hierarchy, std::uint64_t group_number,
                Millis limit, bool rejoin) {
  const Published mine{
      versionText(PAPILIO_VERSION), size, group_number, hierarchy, secret.origin(), record};
  const std::int64_t call = store.add(kCalls, 0);
  const bool ended = call > 0 && store.check({listOf(call)});
  const bool late =
      ended && hasPredecessor(secret, call, store.get_to_str(listOf(call)), rank, mine);
  TORCH_CHECK_WITH(DistBackendError, !late || rejoin || allStartAnew(), "papilio: rank ", rank,
                   " is in this group already, as another process. If that process has died and "
                   "this one is to take its place, start it with PAPILIO_REJOIN=1 and call "
                   "papilio.attach() (python -m papilio.run --restarts does the first); if all "
                   "ranks start anew, give them a new store; otherwise two processes have the "
                   "same RANK");
  const bool joins = late && rejoin;
  Visit visit(store, secret, rank, mine, limit);
  Rendezvous out = joins ? visit.outcome(call, joins) : visit.meet(call, ended);
  if (joins) out.view = ViewNumber{0};
  TORCH_CHECK_WITH(DistBackendError, joins || out.records[rank] == record,
                   "papilio: two processes registered as rank ", rank,
                   "; start each with a RANK of "
                   "its own");
  return out;
}

std::vector<std::uint32_t> hostsOf(const Rendezvous& met) {
  std::map<std::uint64_t, std::uint32_t> numbers;
  std::vector<std::uint32_t> out;
  for (std::uint32_t r = 0; r < met.records.size(); ++r) {
    const bool absent = met.absent.contains(Rank{r});
    const auto next = static_cast<std::uint32_t>(numbers.size());
    out.push_back(absent ? std::numeric_limits<std::uint32_t>::max() - r
                         : numbers.emplace(control::hostOf(met.records[r]), next).first->second);
  }
  return out;
}

ContributorSet minersOf(const Rendezvous& met) {
  const auto members =
      ContributorSet::firstN(static_cast<std::uint32_t>(met.records.size())) - met.absent;
  ContributorSet miners;
  members.forEach([&](Rank rank) {
    if (control::isMiner(met.records[rank.value])) miners.insert(rank);
  });
  return miners == members ? ContributorSet{} : miners;
}

bool onOneHost(const Rendezvous& met) {
  std::optional<std::uint64_t> host;
  for (std::uint32_t r = 0; r < met.records.size(); ++r) {
    if (met.absent.contains(Rank{r})) continue;
    const auto own = control::hostOf(met.records[r]);
    if (host.value_or(own) != own) return false;
    host = own;
  }
  return true;
}

bool areNear(const Rendezvous& met) {
  for (std::uint32_t r = 0; r < met.records.size(); ++r) {
    if (!met.absent.contains(Rank{r}) && control::keepsApart(met.records[r])) return false;
  }
  return onOneHost(met);
}

}  // namespace papilio::pg
