"""What a build does with other versions of torch and nvcc.

`make suite NAME=packages` tests the installations themselves.
"""

import os
import re
import sys
import warnings

import check_layout
import pytest
import torch
from test_packaging import FIND, output

from papilio import _built, _native
from papilio._runtime import _kernels

# Stands in for CMake, and fails wherever the kernels are asked for.
CMAKE = """
case "$*" in
  --version) echo "cmake version 3.30";;
  *PAPILIO_CUDA=ON*) echo "nvcc fatal"; exit 1;;
  --build*) mkdir -p $2/out; cd $2/out; touch _C.so _keys.so _built.py; echo "[7/9] Linking";;
esac
"""
BUILD = """
import pathlib, sys
sys.path.insert(0, "tools/install")
import cmake_build, progress, setuptools, target_torch
progress._EVERY = 0
build = cmake_build.CMakeBuild(setuptools.Distribution())
build.ensure_finalized()
build.root = build.folder = pathlib.Path(sys.argv[1])
build.build_lib = sys.argv[1]
build.torches = [target_torch.Torch(build.folder, "2.99.0")]
build.build_extension(setuptools.Extension("papilio._C", []))
"""
# Hides the output of the build, as pip and uv do.
INSTALLER = "import subprocess as s, sys; exit(s.run(sys.argv[1:], capture_output=True).returncode)"


def program(path, body):
    path.write_text(f"#!/bin/sh\n{body}\n")
    path.chmod(0o755)
    return path


@pytest.mark.parametrize(
    ("version", "status", "text"),
    [
        ("2.9.1", 1, "papilio needs torch 2.11 or newer"),
        ("2.11.0+cu126", 0, "''"),
        ("2.16.0", 0, "''"),
        ("2.99.0.dev20270101", 0, "warning: torch 2.99.0"),
        ("3.0.0", 0, "warning: torch 3.0.0"),
    ],
)
def test_only_an_older_torch_is_refused(tmp_path, version, status, text):
    (tmp_path / "torch").mkdir()
    (tmp_path / "torch/__init__.py").touch()
    (tmp_path / "torch/version.py").write_text(f"__version__ = '{version}'\n")
    ask = FIND + "found = target_torch.find(); print(repr(target_torch.untested(found)))"
    assert text in output(sys.executable, "-c", ask, status=status, PYTHONPATH=str(tmp_path))


def test_the_user_sees_progress_and_a_build_without_kernels(tmp_path):
    program(tmp_path / "cmake", CMAKE)
    install = (sys.executable, "-c", INSTALLER, sys.executable, "-c", BUILD, tmp_path)
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "CUDACXX": "/old/nvcc"}
    output(*install, status=1, PAPILIO_CUDA="1", **environment)
    assert not (tmp_path / "papilio/_C.so").exists()
    text = output(*install, **environment)
    assert "/old/nvcc failed, so papilio is built without CUDA kernels" in text
    assert "finished build step 7 of 9" in text and "torch 2.99.0 is newer" in text
    assert (tmp_path / "papilio/_C.so").exists()


@pytest.mark.parametrize(
    ("known", "chosen"),
    [
        ("50 70 75 80 86 90", "70-real;75-real;80-real;90"),
        ("75 80 90 100 120", "75-real;80-real;90-real;100"),
    ],
)
def test_architectures_are_those_that_nvcc_knows(tmp_path, known, chosen):
    nvcc = program(tmp_path / "nvcc", f"printf 'compute_%s\\n' {known}")
    text = output("cmake", "-P", "cmake/CudaArchitectures.cmake", CUDACXX=str(nvcc))
    assert text == f"-- CUDA architectures: {chosen}\n"


def test_a_gpu_without_code_is_named_at_the_start(monkeypatch):
    monkeypatch.setattr(_built, "CUDA", "13.0")
    monkeypatch.setattr(_built, "CUDA_ARCHITECTURES", "75-real;80-real;100")
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 3)
    gpus = [(7, 5), (8, 9), (12, 0)]
    monkeypatch.setattr(torch.cuda, "get_device_capability", gpus.__getitem__)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        _kernels.check({"gpu_direct": "auto"})
        for gpu in ((7, 0), (9, 0)):
            gpus[1] = gpu
            _kernels.check({"gpu_direct": "off"})
            with pytest.warns(UserWarning, match=rf"GPU 1 \(sm_{gpu[0]}0\).*through host memory"):
                _kernels.check({"gpu_direct": "auto"})


def test_the_stub_declares_exactly_the_private_members_of_the_backend():
    members = {name for name in vars(_native.load().Backend) if re.fullmatch("_[a-z_]*[a-z]", name)}
    assert members == check_layout.private_backend_members()


@pytest.mark.quick
@pytest.mark.parametrize(
    ("suffix", "refused"),
    [(".0", False), (".1+cu130.a1", False), (".0a0+b4e4ee8.nv26.12", True), (".0.dev2026", True)],
)
def test_only_the_wheel_refuses_a_snapshot_of_torch(monkeypatch, suffix, refused):
    monkeypatch.setattr(torch, "__version__", _built.TORCH + suffix)
    _native.select_build()  # a source build was compiled against that very torch
    monkeypatch.setattr(os.path, "isdir", lambda path: path.endswith(f"torch{_built.TORCH}"))
    monkeypatch.setattr(sys.modules["papilio"], "__path__", [])
    if refused:
        with pytest.raises(ImportError, match="is a snapshot; build papilio from source"):
            _native.select_build()
    else:
        _native.select_build()
        assert len(sys.modules["papilio"].__path__) == 1
