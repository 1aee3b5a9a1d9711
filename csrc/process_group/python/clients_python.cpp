#include "process_group/python/clients_python.hpp"

#include <pybind11/stl.h>

#include "keys/convert.hpp"

namespace papilio::pg {

ClientPort::ClientPort(LinkClient links) : links_(std::move(links)) {
  links_.clientInbox().take({});  // of an earlier job
  links_.callClients([](control::ClientService& clients) { clients.setOpen(true); });
}

pybind11::list ClientPort::receive(double timeout) const {
  namespace py = pybind11;
  std::vector<control::ClientEvent> events;
  {
    const py::gil_scoped_release unlocked;
    events = links_.clientInbox().take(fromSeconds(timeout));
    std::vector<control::ClientId> paused;
    for (const auto& event : events) {
      if (event.paused) paused.push_back(event.client);
    }
    if (!paused.empty()) {
      links_.callClients([paused](control::ClientService& clients) {
        for (const auto client : paused) clients.resume(client);
      });
    }
  }
  py::list out;
  for (const auto& [client, arrival, message, member, paused] : events) {
    py::object terms = py::none();
    if (member) {
      const tls::Ticket& ticket = member->ticket;
      terms = py::make_tuple(ticket.serial, ticket.first_slot, ticket.slots, ticket.name,
                             keys::pythonBytes(member->key));
    }
    const py::object content = message ? py::object(py::bytes(*message)) : py::object(py::none());
    out.append(py::make_tuple(client, toSeconds(arrival - Time{}), content, terms));
  }
  return out;
}

// An empty message ends the connection.
void ClientPort::send(Messages messages) const {
  links_.callClients([messages = std::move(messages)](control::ClientService& clients) mutable {
    for (auto& [client, message] : messages) {
      message.empty() ? clients.close(client) : clients.send(client, std::move(message));
    }
  });
}

void ClientPort::bind(pybind11::module_& m) {
  using Unlocked = pybind11::call_guard<pybind11::gil_scoped_release>;
  const auto close = [](const ClientPort& port) {
    port.links_.callClients([](control::ClientService& clients) { clients.setOpen(false); });
  };
  pybind11::class_<ClientPort>(m, "ClientPort")
      .def("receive", &ClientPort::receive)
      .def("send", &ClientPort::send, Unlocked())
      .def("close", close, Unlocked());
}

}  // namespace papilio::pg
