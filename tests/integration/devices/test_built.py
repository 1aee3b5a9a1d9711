"""The extension contains the source of the CUDA kernels, and loads without a library of CUDA."""

import pathlib
import subprocess

import pytest

import papilio

pytestmark = pytest.mark.quick

EXTENSION = pathlib.Path(papilio.__file__).with_name("_C.so")
CUDA = pathlib.Path(__file__).resolve().parents[3] / "cuda"


def readelf(option: str) -> str:
    return subprocess.run(
        ["readelf", option, "--wide", EXTENSION], capture_output=True, text=True, check=True
    ).stdout


def test_it_contains_the_source_of_the_kernels():
    content = EXTENSION.read_bytes()
    names = ("kernels.cu", "bodies.hpp", "element.hpp")
    assert not [name for name in names if (CUDA / name).read_bytes() not in content]


def test_it_needs_no_cuda_library():
    needed = [line for line in readelf("--dynamic").splitlines() if "(NEEDED)" in line]
    assert any("libtorch_python.so" in line for line in needed), "this reads the wrong thing"
    assert not [line for line in needed if "libcuda" in line or "libnvrtc" in line]
