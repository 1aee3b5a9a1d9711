// papilio._keys: what invitations, ledgers and a miner's connections need. It does not link torch,
// so that the commands that only read and write these files start quickly.
#include "control/control_plane.hpp"
#include "keys/convert.hpp"
#include "keys/miner.hpp"
#include "keys/pieces.hpp"
#include "keys/system_calls.hpp"
#include "tls/identity.hpp"

namespace papilio::keys {

namespace {

namespace py = pybind11;

py::tuple termsOf(const tls::Ticket& ticket) {
  return py::make_tuple(ticket.serial, ticket.first_slot, ticket.slots, ticket.miner, ticket.name);
}

void bindKeys(py::module_& m) {
  m.def("public_key", [](Text seed) { return pythonBytes(tls::publicKey(keyFrom(seed))); });
  m.def("sign", [](Text seed, Text message) {
    return pythonBytes(tls::sign(keyFrom(seed), rawOf(message)));
  });
  m.def("verify", [](Text key, Text message, Text signature) {
    return tls::verify(keyFrom(key), rawOf(message), rawOf(signature));
  });
  m.def("exchange_key", [](Text seed) { return pythonBytes(tls::exchangeKey(keyFrom(seed))); });
  m.def("shared_key", [](Text seed, Text peer) {
    const auto shared = tls::sharedKey(keyFrom(seed), keyFrom(peer));
    if (!shared) throw py::value_error("papilio: the peer's key is invalid");
    return pythonBytes(*shared);
  });
  m.def("issue_ticket", [](Text owner, Text key, std::uint64_t serial, std::uint16_t first,
                           std::uint16_t slots, bool miner, Text name) {
    return pythonBytes(
        tls::issueTicket(keyFrom(owner), {keyFrom(key), serial, first, slots, miner, name}));
  });
  m.def("read_ticket", [](Text owner, Text bytes) {
    const auto ticket = tls::readTicket(keyFrom(owner), rawOf(bytes));
    if (!ticket) throw py::value_error("papilio: the ticket is not signed by the job's owner");
    return termsOf(*ticket);
  });
  m.def("make_proof", [](Text owner, Text ticket, Text ticket_seed, Text seed) {
    return pythonBytes(
        tls::makeIdentity(keyFrom(owner), rawOf(ticket), keyFrom(ticket_seed), keyFrom(seed))
            .proof);
  });
  m.def("check_proof", [](Text owner, Text key, Text proof) {
    const auto member = tls::checkProof(keyFrom(owner), keyFrom(key), rawOf(proof));
    if (!member) throw py::value_error("papilio: the key has no invitation from the job's owner");
    return termsOf(member->ticket);
  });
  m.def("is_private", [](Text address) { return !control::isPublic(address); });
}

}  // namespace

}  // namespace papilio::keys

PYBIND11_MODULE(_keys, m) {
  papilio::keys::bindKeys(m);
  papilio::keys::bindMiner(m);
  papilio::keys::bindPieces(m);
  papilio::keys::bindSystemCalls(m);
}
