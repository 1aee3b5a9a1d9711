"""Checksums on an emulated aarch64 processor have the same bits as on this machine."""

import os
import re
import subprocess

import pytest
from paths import ROOT

SOURCES = [ROOT / f"csrc/core/{name}.cpp" for name in ("checksum", "checksum_loops", "crc32c")]
SOURCES.append(ROOT / "tests/clusters/checksums.cpp")
FLAGS = ["-std=c++23", "-O2", "-Wall", "-Wextra", "-Werror", "-static", "-Wl,--wrap=getauxval"]
HWCAP = {"aese": 1 << 3, "crc32cx": 1 << 7}


@pytest.fixture(scope="module")
def programs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("checksums")
    for name, compiler in (("native", "g++"), ("arm", "aarch64-linux-gnu-g++")):
        command = [compiler, *FLAGS, f"-I{ROOT}/csrc", *SOURCES, "-o", folder / name]
        subprocess.run(command, check=True)
    return folder


@pytest.mark.timeout(300)
@pytest.mark.parametrize("missing", [(), ("aese",), ("crc32cx",), ("aese", "crc32cx")], ids=str)
def test_the_available_instructions_run_and_give_the_same_bits(programs, missing, tmp_path):
    expected = subprocess.check_output([programs / "native"], text=True).splitlines()
    assert len(expected) > 500
    log = tmp_path / "translated"  # QEMU translates only the code that it reaches
    command = ["qemu-aarch64", "-cpu", "neoverse-n1", "-d", "in_asm", "-D", log, programs / "arm"]
    environment = os.environ | {"HIDDEN_HWCAP": str(sum(HWCAP[name] for name in missing))}
    assert subprocess.check_output(command, text=True, env=environment).splitlines() == expected
    executed = set(re.findall(r"\b(?:aese|crc32cx)\b", log.read_text()))
    assert executed == set(HWCAP) - set(missing)
