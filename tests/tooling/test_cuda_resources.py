"""tools/cuda_resources.py finds each kind of bad code in kernels that NVRTC really compiles."""

import paths  # noqa: F401 - it finds the tools

# isort: split
import cuda_resources
import pytest

from papilio.doctor.facts import load_nvrtc

OPTIONS = cuda_resources.literals_after("std::array options{")
KERNEL = """
#include <cstdint>
extern "C" __global__ void sample(float* x, double* y, std::uint32_t n) { %s; }
"""
# More live values than 24 registers can hold.
CROWDED = "".join(f"float v{i} = ((volatile float*)x)[{i}];" for i in range(64)) + "".join(
    f"((volatile float*)x)[{i}] = v{63 - i};" for i in range(64)
)


def problems(monkeypatch, body, options):
    monkeypatch.setenv("CUDA_CACHE_DISABLE", "1")
    log, ptx = cuda_resources.compile_source(load_nvrtc(), KERNEL % body, 90, options)
    return cuda_resources.problems_in(log, ptx)


def test_the_options_of_a_job_keep_the_rounding_and_allow_a_division(monkeypatch):
    assert problems(monkeypatch, "x[0] = x[1] * x[2] + x[3]; y[0] = y[1] / y[2]", OPTIONS) == []


@pytest.mark.parametrize(
    ("body", "options", "says"),
    [
        ("x[0] = x[1] * x[2] + x[3]", [], "fma.rn.f32 could round differently"),
        ("y[0] = y[1] * y[2]", [], "mul.f64 could round differently"),
        ("x[0] = x[1] + x[2]", [*OPTIONS, "--ftz=true"], "add.rn.ftz.f32 could round differently"),
        ("float a[99] = {}; a[n] = 1; x[0] = a[n / 2]", OPTIONS, "sample uses local memory"),
        (CROWDED, [*OPTIONS, "--maxrregcount=24"], "sample uses local memory"),
        ("int unused = 1", OPTIONS, "warning"),
        ("missing()", OPTIONS, "do not compile"),
    ],
    ids=["fused", "fusable", "flushed", "array", "spill", "warning", "error"],
)
def test_bad_code_is_named(monkeypatch, body, options, says):
    (problem,) = problems(monkeypatch, body, options)
    assert says in problem


def test_a_log_without_resources_is_a_problem():
    (problem,) = cuda_resources.problems_in("", ".visible .entry sample()")
    assert "did not report" in problem
