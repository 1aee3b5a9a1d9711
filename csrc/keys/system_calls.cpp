#include "keys/system_calls.hpp"

#include <fcntl.h>
#include <netinet/tcp.h>
#include <sys/mman.h>

#include <string>

#include "control/control_plane.hpp"

namespace papilio::keys {

namespace {

constexpr int kAgainstChanges = F_SEAL_WRITE | F_SEAL_SHRINK | F_SEAL_GROW;

int orOsError(int result) {
  if (result >= 0) return result;
  PyErr_SetFromErrno(PyExc_OSError);
  throw pybind11::error_already_set();
}

}  // namespace

void bindSystemCalls(pybind11::module_& m) {
  m.attr("TCP_NOTSENT_LOWAT") = TCP_NOTSENT_LOWAT;
  m.def("pidfd_open", [](int pid) { return orOsError(control::openPidfd(pid)); });
  m.def("memfd_create", [](const std::string& name) {
    return orOsError(memfd_create(name.c_str(), MFD_CLOEXEC | MFD_ALLOW_SEALING));
  });
  m.def("seal", [](int descriptor) { orOsError(fcntl(descriptor, F_ADD_SEALS, kAgainstChanges)); });
  m.def("is_sealed", [](int descriptor) {
    return (orOsError(fcntl(descriptor, F_GET_SEALS)) & kAgainstChanges) == kAgainstChanges;
  });
}

}  // namespace papilio::keys
