#include "keys/miner.hpp"

#include "keys/convert.hpp"
#include "tls/session.hpp"

namespace papilio::keys {

namespace {

namespace py = pybind11;

py::bytes decrypt(tls::Session& session, Text received) {
  tls::Bytes plain;
  if (session.decrypt(rawOf(received), plain)) return pythonBytes(plain);
  PyErr_SetString(PyExc_ConnectionError, session.foreign() ? "it belongs to another job"
                                                           : "it does not use this protocol");
  throw py::error_already_set();
}

py::bytes encrypt(tls::Session& session, Text plain) {
  tls::Bytes wire;
  session.encrypt(rawOf(plain), wire);
  return pythonBytes(wire);
}

py::object peerOf(const tls::Session& session) {
  if (!session.established()) return py::none();
  return py::make_tuple(session.peer().ticket.serial, session.peer().ticket.miner);
}

py::object peerKeyOf(const tls::Session& session) {
  if (!session.established()) return py::none();
  return pythonBytes(session.peer().key);
}

}  // namespace

void bindMiner(py::module_& m) {
  const auto create = [](Text owner, Text ticket, Text ticket_seed, Text seed) {
    return tls::Context(
        tls::makeIdentity(keyFrom(owner), rawOf(ticket), keyFrom(ticket_seed), keyFrom(seed)));
  };
  const auto dial = [](const tls::Context& context) {
    return std::make_unique<tls::Session>(context, tls::Role::dialer);
  };
  const auto answer = [](const tls::Context& context) {
    return std::make_unique<tls::Session>(context, tls::Role::listener);
  };
  py::class_<tls::Session>(m, "TlsSession")
      .def("decrypt", &decrypt)
      .def("encrypt", &encrypt)
      .def("peer", &peerOf)
      .def("peer_key", &peerKeyOf);
  py::class_<tls::Context>(m, "TlsContext")
      .def(py::init(create))
      .def("dial", dial)
      .def("answer", answer);
}

}  // namespace papilio::keys
