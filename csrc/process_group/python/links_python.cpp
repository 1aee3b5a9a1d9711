#include "process_group/python/links_python.hpp"

#include <pybind11/stl.h>

#include "control/control_plane.hpp"
#include "keys/convert.hpp"
#include "process_group/python/clients_python.hpp"
#include "process_group/transports.hpp"

namespace papilio::pg {

namespace {

namespace py = pybind11;
using Unlocked = py::call_guard<py::gil_scoped_release>;
using control::LinkService;
using keys::keyFrom;
using keys::pythonBytes;
using keys::rawOf;
using keys::Text;

class Network {
 public:
  Network(const std::shared_ptr<Process>& process, bool owns)
      : links(process->links()),
        record(process->engine().localRecord()),
        owned_(owns ? process : nullptr) {}
  Network(const Network&) = delete;
  Network& operator=(const Network&) = delete;
  ~Network() { close(); }

  // The caller holds the interpreter lock, which the callback threads may need to finish.
  void close() {
    auto last = std::move(owned_);
    if (!last) return;
    if (!origin_.here()) {  // the threads belong to the parent of this forked process
      new std::shared_ptr<Process>(std::move(last));
      return;
    }
    const py::gil_scoped_release unlocked;
    last.reset();
  }

  const LinkClient links;
  const std::string record;

 private:
  const engine::Origin origin_;
  std::shared_ptr<Process> owned_;
};

std::unique_ptr<Network> openNetwork(const Settings& settings, Text owner, Text ticket,
                                     Text ticket_seed, Text seed, bool exposed) {
  auto identity =
      tls::makeIdentity(keyFrom(owner), rawOf(ticket), keyFrom(ticket_seed), keyFrom(seed));
  if (Process::current()) throw std::runtime_error("papilio: this process has an engine already");
  const auto process = Process::acquire("tls", [&] {
    return ProcessSettings{settings.interface,
                           settings.listen,
                           settings.announce,
                           "",
                           JobSecret(),
                           settings.log_level,
                           "tls",
                           "on",
                           std::move(identity),
                           exposed};
  });
  return std::make_unique<Network>(process, true);
}

template <class Action>
auto withoutInterpreter(Action action) {
  const py::gil_scoped_release unlocked;
  return action();
}

std::string dial(const Network& network, Text address) {
  const auto found = withoutInterpreter([&] { return network.links.introduce(address); });
  if (!found.record.empty()) return found.record;
  PyErr_SetString(found.refused ? PyExc_PermissionError : PyExc_ConnectionError, found.why.c_str());
  throw py::error_already_set();
}

py::list linkList(const Network& network) {
  using namespace py::literals;
  py::list out;
  for (const auto& [record, link] : withoutInterpreter([&] { return network.links.byRecord(); })) {
    py::dict entry("record"_a = record, "state"_a = link.state, "why"_a = link.why,
                   "relayed"_a = link.relayed, "address"_a = link.address,
                   "observed"_a = link.observed, "addresses"_a = link.addresses,
                   "rtt"_a = toSeconds(link.round_trip), "received"_a = link.received);
    if (link.member) {
      entry["key"] = pythonBytes(link.member->key);
      entry["serial"] = link.member->ticket.serial;
      entry["first_slot"] = link.member->ticket.first_slot;
      entry["slots"] = link.member->ticket.slots;
      entry["name"] = link.member->ticket.name;
    }
    out.append(std::move(entry));
  }
  return out;
}

py::object receiveMail(const Network& network, double timeout) {
  const auto mail =
      withoutInterpreter([&] { return network.links.mailbox().take(fromSeconds(timeout)); });
  if (!mail) return py::none();
  return py::make_tuple(mail->sender, py::bytes(mail->content));
}

// Turns a method of LinkService into one of Network.
template <class Argument>
auto serviceCall(void (LinkService::*method)(const Argument&)) {
  return [method](const Network& network, const Argument& argument) {
    network.links.call([method, argument](LinkService& links) { (links.*method)(argument); });
  };
}

void bindNetwork(py::module_& m) {
  const auto post = [](const Network& network, Text record, Text mail) {
    return network.links.call([=](LinkService& links) { return links.post(record, rawOf(mail)); });
  };
  const auto meet = [](const Network& network, Text record) {
    return network.links.call([=](LinkService& links) { return links.meet(record); });
  };
  const auto seen_as = [](const Network& network) {
    return network.links.call([](const LinkService& links) { return links.seenAs(); });
  };
  const auto measure = [](const Network& network, const std::vector<std::string>& records,
                          double seconds) {
    return network.links.measure(records, fromSeconds(seconds));
  };
  const auto bind = [](const Network& network, const std::map<std::uint64_t, std::string>& given) {
    control::Bindings changed;
    for (const auto& [serial, key] : given) {
      changed[serial] = key.empty() ? std::nullopt : std::optional(keyFrom(key));
    }
    network.links.call([changed](LinkService& links) { links.bind(changed); });
  };
  const auto serve = [](const Network& network) { return ClientPort(network.links); };
  ClientPort::bind(m);
  py::class_<Network>(m, "Network")
      .def("serve_clients", serve, Unlocked())
      .def_readonly("record", &Network::record)
      .def("close", &Network::close)
      .def("dial", &dial)
      .def("links", &linkList)
      .def("receive", &receiveMail, py::arg("timeout"))
      .def("meet", meet, Unlocked())
      .def("revoke", serviceCall(&LinkService::revoke), Unlocked())
      .def("bind", bind, Unlocked())
      .def("declare_ended", serviceCall(&LinkService::declareEnded), Unlocked())
      .def("post", post, Unlocked())
      .def("seen_as", seen_as, Unlocked())
      .def("measure", measure, Unlocked());
  m.def("open_network", &openNetwork, Unlocked());
  m.def("is_miner", &control::isMiner);
  m.def("host_of", &control::hostOf);
  m.def("congestion_control", [] { return control::congestionControl(wantedCongestion()); });
}

// The rate in bytes per second and the share of each member, by rank; empty without a plan.
std::map<std::uint32_t, std::pair<double, double>> planOf(BackendPapilio& backend) {
  std::map<std::uint32_t, std::pair<double, double>> out;
  const auto planned = backend.members().planned();
  for (std::uint32_t r = 0; planned && r < planned->rates.size(); ++r) {
    if (!planned->rates[r].present) continue;
    out[r] = {planned->rates[r].bytes_per_second, planned->plan.share(Rank{r})};
  }
  return out;
}

}  // namespace

void bindLinks(
    py::module_& m,
    py::class_<BackendPapilio, c10::intrusive_ptr<BackendPapilio>, c10d::Backend>& backend) {
  bindNetwork(m);
  using Backend = BackendPapilio;
  const auto linked = [](Backend& b) {
    return b.settings().transport == "tls" ||
           control::linkUseOf(b.members().rendezvous().records).any;
  };
  backend.def_property_readonly("_linked", linked)
      .def("_network",
           [](Backend& b) { return std::make_unique<Network>(b.members().process(), false); })
      .def("_measure_links", &Backend::measureLinks, Unlocked())
      .def("_plan", &planOf);
}

}  // namespace papilio::pg
