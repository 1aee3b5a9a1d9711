#include "keys/pieces.hpp"

#include <pybind11/stl.h>

#include <algorithm>
#include <string>

#include "core/crc32c.hpp"
#include "engine/kernels/pieces.hpp"

namespace papilio::keys {
namespace {

namespace py = pybind11;
using engine::PieceFormat;
using Unlocked = py::gil_scoped_release;

void require(bool condition, const char* why) {
  if (!condition) throw py::value_error(std::string("papilio: ") + why);
}

// Holds the memory of a flat Python buffer.
class FlatArray {
 public:
  explicit FlatArray(const py::buffer& buffer, bool writable = false)
      : info_(buffer.request(writable)) {
    const bool is_flat = info_.ndim == 1 && (info_.size < 2 || info_.strides[0] == info_.itemsize);
    require(is_flat, "a codec needs flat, contiguous arrays");
  }

  std::byte* data() const { return static_cast<std::byte*>(info_.ptr); }
  std::uint64_t size() const { return info_.size; }
  std::uint64_t bytes() const { return info_.size * info_.itemsize; }

  // Of elements whose letter in Python's struct module is one of these.
  template <class T>
  std::span<T> as(std::string_view letters) const {
    const bool fits = info_.itemsize == sizeof(T) && letters.find(info_.format) != letters.npos;
    require(fits, "an array has the wrong dtype");
    return {static_cast<T*>(info_.ptr), size()};
  }

  std::byte* elementsOf(const PieceFormat& format) const {
    require(info_.format == (format.dtype == DType::float64 ? "d" : "f"),
            "an array has the wrong dtype");
    return data();
  }

  engine::Pieces piecesOf(const PieceFormat& format, std::uint64_t numel) const {
    require(numel / 64 <= bytes() && bytes() == format.bytes(numel), "a piece has a wrong size");
    const bool is_aligned =
        reinterpret_cast<std::uintptr_t>(data()) % elementSize(format.dtype) == 0;
    require(is_aligned, "a piece is not aligned");
    return {format, data(), numel};
  }

 private:
  py::buffer_info info_;
};

PieceFormat formatOf(const std::string& wanted, std::size_t itemsize) {
  require(itemsize == sizeof(float) || itemsize == sizeof(double),
          "a codec needs float32 or float64");
  const DType dtype = itemsize == sizeof(float) ? DType::float32 : DType::float64;
  if (wanted == "sparse") return {dtype, Codec::raw, /*picks=*/true};
  for (const Codec codec :
       {Codec::raw, Codec::bf16, Codec::fp16, Codec::int8, Codec::int4, Codec::int2}) {
    if (wanted == name(codec)) return {dtype, codec};
  }
  throw py::value_error("papilio: unknown codec " + wanted);
}

py::bytes encodeValues(const PieceFormat& format, const py::buffer& values,
                       std::optional<std::uint64_t> seed,
                       const std::optional<py::buffer>& residual) {
  const FlatArray in(values);
  const std::byte* elements = in.elementsOf(format);
  engine::Rounding rounding{seed};
  std::optional<FlatArray> owed;
  if (residual) {
    owed.emplace(*residual, /*writable=*/true);
    require(owed->size() == in.size(), "a residual has a wrong size");
    rounding.residual = owed->as<engine::BFloat16>("H").data();
  }
  py::bytes coded(nullptr, format.bytes(in.size()));
  auto* out = reinterpret_cast<std::byte*>(PyBytes_AS_STRING(coded.ptr()));
  {
    const Unlocked unlocked;
    engine::encodePieces(format, elements, in.size(), rounding, out);
  }
  return coded;
}

void decodeInto(const PieceFormat& format, const py::buffer& coded, const py::buffer& values) {
  const FlatArray in(coded);
  const FlatArray out(values, /*writable=*/true);
  const Unlocked unlocked;
  engine::decodePieces(in.piecesOf(format, out.size()), out.elementsOf(format));
}

template <double (*measure)(const engine::Pieces&)>
double measured(const PieceFormat& format, const py::buffer& coded, std::uint64_t numel) {
  const FlatArray in(coded);
  const Unlocked unlocked;
  return measure(in.piecesOf(format, numel));
}

double productWith(const PieceFormat& format, const py::buffer& coded, const py::buffer& values) {
  const FlatArray in(coded);
  const FlatArray others(values);
  const Unlocked unlocked;
  return engine::innerProduct(in.piecesOf(format, others.size()), others.elementsOf(format));
}

void addTo(const PieceFormat& format, const py::buffer& coded, const py::buffer& values,
           double factor, std::uint64_t start, const py::buffer& ends, const py::buffer& largest) {
  const FlatArray in(coded);
  const FlatArray sums(values, /*writable=*/true);
  const FlatArray borders(ends);
  const FlatArray sizes(largest);
  require(borders.size() == sizes.size(), "each tensor needs one limit");
  const engine::TensorLimits limits{start, borders.as<const std::int64_t>("lq"),
                                    sizes.as<const double>("d")};
  const Unlocked unlocked;
  engine::addPieces(in.piecesOf(format, sums.size()), factor, limits, sums.elementsOf(format));
}

std::uint32_t crcOf(const py::buffer& data, std::uint32_t before) {
  const FlatArray in(data);
  const Unlocked unlocked;
  return crc32c({in.data(), in.bytes()}, before);
}

}  // namespace

void bindPieces(py::module_& m) {
  py::class_<PieceFormat>(m, "PieceFormat")
      .def(py::init(&formatOf))
      .def("nbytes", &PieceFormat::bytes)
      .def("encode", &encodeValues)
      .def("decode", &decodeInto)
      .def("squares", &measured<engine::sumOfSquares>)
      .def("largest", &measured<engine::largestMagnitude>)
      .def("product", &productWith)
      .def("add", &addTo);
  m.attr("PIECE_BYTES") = engine::kPieceBytes;
  m.def("crc32c", &crcOf);
}

}  // namespace papilio::keys
