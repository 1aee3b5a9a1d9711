"""What a build does with other versions of torch.

`make suite NAME=packages` tests the installations themselves.
"""

import os
import re
import sys

import check_layout
import pytest
import torch
from test_packaging import FIND, output

from papilio import _built, _native

# Stands in for CMake.
CMAKE = """
case "$*" in
  --version) echo "cmake version 4.4";;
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


def test_the_user_sees_progress_and_needs_no_nvcc(tmp_path):
    program(tmp_path / "cmake", CMAKE)
    install = (sys.executable, "-c", INSTALLER, sys.executable, "-c", BUILD, tmp_path)
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "CUDACXX": "/missing/nvcc"}
    text = output(*install, **environment)
    assert "finished build step 7 of 9" in text and "torch 2.99.0 is newer" in text
    assert (tmp_path / "papilio/_C.so").exists()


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
