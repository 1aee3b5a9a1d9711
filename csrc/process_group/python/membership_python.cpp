#include "process_group/python/membership_python.hpp"

#include <pybind11/chrono.h>
#include <pybind11/functional.h>
#include <pybind11/stl.h>

#include "fault/membership/admission.hpp"
#include "fault/membership/rules.hpp"

namespace papilio::pg {

namespace {

namespace py = pybind11;
using Unlocked = py::call_guard<py::gil_scoped_release>;

std::vector<std::uint32_t> numbers(const ContributorSet& ranks) {
  std::vector<std::uint32_t> out;
  ranks.forEach([&](Rank rank) { out.push_back(rank.value); });
  return out;
}

ContributorSet ranksOf(const py::handle& list, std::size_t size) {
  ContributorSet out;
  for (const auto rank : list.cast<std::vector<std::uint32_t>>()) {
    if (rank >= size) throw py::value_error("papilio: a view names a rank that the group lacks");
    out.insert(Rank{rank});
  }
  return out;
}

py::dict rendezvousDict(const Rendezvous& met) {
  py::dict out;
  out["id"] = met.id.value;
  out["view"] = met.view.value;
  out["step"] = met.boundaries;
  out["records"] = met.records;
  out["absent"] = numbers(met.absent);
  out["fresh"] = numbers(met.fresh);
  out["returned"] = numbers(met.returned);
  out["place"] = met.place;
  return out;
}

Rendezvous rendezvousOf(const py::dict& view, std::size_t size) {
  Rendezvous out;
  out.records = view["records"].cast<std::vector<std::string>>();
  if (out.records.size() != size) throw py::value_error("papilio: a view of another group");
  out.id = GroupId{view["id"].cast<std::uint32_t>()};
  out.view = ViewNumber{view["view"].cast<std::uint32_t>()};
  out.boundaries = view["step"].cast<std::uint64_t>();
  out.absent = ranksOf(view["absent"], size);
  out.fresh = ranksOf(view["fresh"], size);
  out.returned = ranksOf(view["returned"], size);
  out.place = view["place"].cast<std::string>();
  return out;
}

// (what, view or None, ranks that were not heard)
py::tuple boundary(BackendPapilio& backend) {
  Boundary answer;
  Rendezvous next;
  {
    py::gil_scoped_release unlocked;
    answer = backend.boundary();
    if (answer.kind == Boundary::Kind::install) next = backend.members().following(answer.next);
  }
  using Kind = Boundary::Kind;
  switch (answer.kind) {
    case Kind::pass: return py::make_tuple("pass", py::none(), py::list());
    case Kind::install: return py::make_tuple("install", rendezvousDict(next), py::list());
    case Kind::expelled:
      return py::make_tuple("expelled", py::none(), numbers(answer.next.members));
    case Kind::undecided: return py::make_tuple("undecided", py::none(), numbers(answer.silent));
    case Kind::ended: break;
  }
  return py::make_tuple("ended", py::none(), py::list());
}

void install(BackendPapilio& backend, const py::dict& view) {
  Rendezvous next = rendezvousOf(view, static_cast<std::size_t>(backend.getSize()));
  if (next.view == ViewNumber{0}) throw py::value_error("papilio: view 0 cannot be installed");
  py::gil_scoped_release unlocked;
  backend.members().install(next);
}

// Each party has the records of its processes by rank.
void wantParties(BackendPapilio& backend,
                 const std::vector<std::map<std::uint32_t, std::string>>& records) {
  std::vector<Party> parties;
  for (const auto& by_rank : records) {
    Party& party = parties.emplace_back();
    for (const auto& [rank, record] : by_rank) party.push_back({Rank{rank}, record});
  }
  backend.group()->want(parties);
}

void beginWith(BackendPapilio& backend, const py::dict& view) {
  const Rendezvous first = rendezvousOf(view, static_cast<std::size_t>(backend.getSize()));
  py::gil_scoped_release unlocked;
  backend.members().enter(first);
}

c10::intrusive_ptr<BackendPapilio> subgroup(BackendPapilio& backend, const std::string& name,
                                            const py::dict& view, int rank) {
  Rendezvous met = rendezvousOf(view, py::len(view["records"]));
  py::gil_scoped_release unlocked;
  return backend.subgroup(name, met, rank);
}

// (name of the collective, bytes of each output) by collective.
py::list firstResults(BackendPapilio& backend) {
  py::list out;
  for (const auto& entry : backend.firstResults().entries()) {
    py::list outputs;
    for (const auto& bytes : entry.outputs) outputs.append(py::bytes(bytes));
    out.append(py::make_tuple(entry.op, std::move(outputs)));
  }
  return out;
}

void recall(BackendPapilio& backend,
            const std::vector<std::pair<std::string, std::vector<std::string>>>& results) {
  std::vector<FirstResults::Entry> entries;
  for (const auto& [op, outputs] : results) entries.push_back({op, outputs});
  backend.firstResults().recall(std::move(entries));
}

Time momentAt(double seconds) { return Time{fromSeconds(seconds)}; }

void bindAdmission(py::module_& m) {
  using fault::membership::Applicant;
  using fault::membership::Latecomers;
  py::class_<Applicant>(m, "Applicant")
      .def(py::init([](const Settings& settings, double wait, double meet) {
        return Applicant(settings.group, fromSeconds(wait), fromSeconds(meet));
      }))
      .def("on_evicted",
           [](Applicant& a, double now, std::uint64_t step) {
             return toSeconds(a.onEvicted(momentAt(now), step));
           })
      .def("back_off", [](Applicant& a, double now) { return toSeconds(a.backOff(momentAt(now))); })
      .def("look", [](Applicant& a, double now, bool admitted, bool finishing, bool over,
                      std::size_t connected, std::size_t possible, bool advancing) {
        static constexpr std::array kNames{"wait",     "ask",        "report",   "enter",
                                           "job_over", "no_members", "timed_out"};
        const auto action =
            a.look(momentAt(now), {admitted, finishing, over, connected, possible, advancing});
        return kNames.at(static_cast<std::size_t>(action));
      });
  py::class_<Latecomers>(m, "Latecomers")
      .def(py::init([](const Settings& settings) { return Latecomers(settings.group); }))
      .def("on_heartbeat",
           [](Latecomers& l, double now, std::uint32_t rank, std::int64_t count) {
             l.onHeartbeat(momentAt(now), Rank{rank}, count);
           })
      .def("awaited", [](const Latecomers& l, double now, const py::list& members) {
        return numbers(l.awaited(momentAt(now), ranksOf(members, kMaxRanks)));
      });
}

void bindStragglers(py::module_& m) {
  using fault::membership::BusyLimit;
  using fault::membership::Pace;
  py::class_<BusyLimit>(m, "BusyLimit")
      .def(py::init([](const Settings& settings, double longest) {
        return BusyLimit(settings.group, fromSeconds(longest));
      }))
      .def("on_stall", &BusyLimit::onStall)
      .def("at", [](const BusyLimit& b, std::uint64_t step, bool follows) {
        return toSeconds(b.at(step, follows));
      });
  py::class_<Pace>(m, "Pace")
      .def(py::init([](const Settings& settings) { return Pace(settings.group); }))
      .def("on_step", [](Pace& p, double period, double own, const std::vector<double>& others) {
        std::vector<Duration> times(others.size());
        std::ranges::transform(others, times.begin(), fromSeconds);
        return p.onStep(fromSeconds(period), fromSeconds(own), std::move(times));
      });
}

}  // namespace

void bindMembershipRules(py::module_& m) {
  bindAdmission(m);
  bindStragglers(m);
  m.def("job_is_over", [](const py::dict& finished, bool deserted) {
    std::map<Rank, ContributorSet> sets;
    for (const auto& [rank, members] : finished) {
      sets.emplace(Rank{rank.cast<std::uint32_t>()}, ranksOf(members, kMaxRanks));
    }
    return fault::membership::jobIsOver(sets, deserted);
  });
  m.def("has_outlived_job",
        [](const py::list& present, const py::list& returned, const py::list& left) {
          return fault::membership::hasOutlivedJob(
              ranksOf(present, kMaxRanks), ranksOf(returned, kMaxRanks), ranksOf(left, kMaxRanks));
        });
}

void bindMembership(
    py::class_<BackendPapilio, c10::intrusive_ptr<BackendPapilio>, c10d::Backend> backend) {
  using Backend = BackendPapilio;
  backend
      .def_property_readonly("_alone",
                             [](Backend& b) { return b.members().standing() == Standing::alone; })
      .def_property_readonly("_left_behind",
                             [](Backend& b) { return b.members().standing() == Standing::evicted; })
      .def_property_readonly("_number", [](Backend& b) { return b.members().number(); })
      .def_property_readonly("_is_shut_down", [](Backend& b) { return b.members().isShutDown(); })
      .def_property_readonly("_store", [](Backend& b) { return b.members().store(); })
      .def_property_readonly(
          "_record", [](Backend& b) { return b.members().process()->engine().localRecord(); })
      .def("_sign",
           [](Backend& b, const std::string& key, const std::string& content) {
             return b.members().secret().sign(key, content);
           })
      .def("_verify",
           [](Backend& b, const std::string& key, const std::string& entry) {
             return b.members().secret().verify(key, entry);
           })
      .def("_membership", [](Backend& b) { return rendezvousDict(b.members().rendezvous()); })
      .def("_want", &wantParties, py::arg("parties"), Unlocked())
      .def(
          "_meet",
          [](Backend& b, const std::vector<std::string>& records) {
            return b.members().meetMembers(records);
          },
          py::arg("records"), Unlocked())
      .def(
          "_is_awaited", [](Backend& b) { return b.group()->isAwaited(); }, Unlocked())
      .def("_reserve_for", [](Backend& b, pthread_t thread) { b.policy().reserveFor(thread); })
      .def(
          "_expel", [](Backend& b, std::uint8_t rank) { b.group()->expel(Rank{rank}); }, Unlocked())
      .def("_boundary", &boundary)
      .def("_begin", &beginWith, py::arg("view"))
      .def("_install", &install, py::arg("view"))
      .def("_send_state", &Backend::sendState, py::arg("tensor"), py::arg("to"), py::arg("channel"),
           Unlocked())
      .def("_recv_state", &Backend::recvState, py::arg("tensor"), py::arg("source"),
           py::arg("channel"), Unlocked())
      .def(
          "_train_alone", [](Backend& b, bool replicas) { b.policy().trainAlone(replicas); },
          py::arg("replicas"))
      .def("_count_alone", [](Backend& b) { b.policy().countAlone(); })
      .def(
          "_set_busy_limit",
          [](Backend& b, double seconds) { b.group()->setBusyLimit(fromSeconds(seconds)); },
          Unlocked())
      .def(
          "_excuse", [](Backend& b, double seconds) { b.group()->excuse(fromSeconds(seconds)); },
          Unlocked())
      .def("_with_own_order", &Backend::withOwnOrder, Unlocked())
      .def("_subgroup", &subgroup, py::arg("name"), py::arg("view"), py::arg("rank"))
      .def_property_readonly("_is_sharded",
                             [](Backend& b) { return describesSharding(b.getGroupDesc()); })
      .def("_first_results", &firstResults)
      .def("_end_first_results", [](Backend& b) { b.firstResults().end(); })
      .def("_take_missed_results", [](Backend& b) { return b.firstResults().takeMissed(); })
      .def("_recall", &recall, py::arg("results"))
      .def("_recall_position", [](Backend& b) { return b.firstResults().recallPosition(); })
      .def("_withdraw", &Backend::withdraw, Unlocked());
}

}  // namespace papilio::pg
