#include "keys/miner.hpp"

#include <cstring>

#include "engine/kernels/codec.hpp"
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

// A flat array of float32 or float64, and the form in which it travels.
struct Elements {
  Elements(Text wanted, const py::buffer& values, bool writable) : info(values.request(writable)) {
    const bool real = info.format == "f" || info.format == "d";
    if (!real || info.ndim != 1 || info.strides[0] != info.itemsize) {
      throw py::value_error("papilio: a codec needs a contiguous array of float32 or float64");
    }
    for (const Codec one :
         {Codec::raw, Codec::bf16, Codec::fp16, Codec::int8, Codec::int4, Codec::int2}) {
      if (wanted != name(one)) continue;
      form = codecFor(one, info.itemsize, info.size);
      return;
    }
    throw py::value_error("papilio: unknown codec " + wanted);
  }

  std::byte* data() const { return static_cast<std::byte*>(info.ptr); }
  std::size_t codedBytes() const { return payloadBytes(form, info.itemsize, info.size); }

  py::buffer_info info;
  Codec form = Codec::raw;
};

py::bytes encode(Text codec, const py::buffer& values) {
  const Elements in(codec, values, /*writable=*/false);
  if (in.form == Codec::raw) return pythonBytes({in.data(), in.codedBytes()});
  tls::Bytes out(in.codedBytes());
  {
    const py::gil_scoped_release unlocked;
    engine::encode(in.form, DType::float32, in.data(), in.info.size, out.data());
  }
  return pythonBytes(out);
}

void decode(Text codec, Text coded, const py::buffer& values) {
  const Elements out(codec, values, /*writable=*/true);
  if (coded.size() != out.codedBytes()) throw py::value_error("papilio: a piece has a wrong size");
  const py::gil_scoped_release unlocked;
  if (out.form == Codec::raw) {
    std::memcpy(out.data(), coded.data(), coded.size());
  } else {
    engine::decode(out.form, DType::float32, rawOf(coded).data(), out.info.size, out.data());
  }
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
  m.def("encode", &encode);
  m.def("decode", &decode);
}

}  // namespace papilio::keys
