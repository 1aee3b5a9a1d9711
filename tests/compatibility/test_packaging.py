"""What an installation consists of: the command, the types, and the torch that a build is for.

The installs themselves: `make suite NAME=packages`.
"""

import os
import pathlib
import shutil
import subprocess
import sys
import textwrap

import pytest
import torch
from cluster import REPOSITORY

from bench.bed import forked

MINOR = ".".join(torch.__version__.split(".")[:2])
COMMAND = "import sys, papilio_entry; sys.exit(papilio_entry.command())"


def output(*command, status=0, **environment) -> str:
    """What the command prints, on both streams."""
    done = subprocess.run(
        [str(word) for word in command],
        cwd=REPOSITORY,
        env=os.environ | environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    assert done.returncode == status, done.stdout
    return done.stdout


@pytest.fixture(scope="module")
def bare(tmp_path_factory):
    """The interpreter of an environment without a single package."""
    folder = tmp_path_factory.mktemp("bare")
    output(sys.executable, "-m", "venv", "--without-pip", folder)
    return folder / "bin" / "python"


@pytest.mark.nightly
@pytest.mark.timeout(600)
def test_types_find_mistakes_and_nothing_else(tmp_path):
    program = tmp_path / "train.py"
    program.write_text(
        textwrap.dedent("""\
        import papilio
        import torch.distributed as dist

        dist.init_process_group("papilio", pg_options=papilio.Options(patience=2, codec="bf16"))
        report = papilio.last_report()
        print(report.outcome, report.chunks[0].contributors, papilio.peers()[0].lag)
        papilio.on_event(lambda event: print(event.kind))
        with papilio.strict():
            dist.barrier()
        papilio.Options(patience="2")
        papilio.Options(codec="bf17")
        print(report.outcom)
        print(papilio.peers()[0].lagg)
        """)
    )
    mypy = (sys.executable, "-m", "mypy", "--no-error-summary", "--cache-dir", "build/lint/mypy")
    said = [line for line in output(*mypy, program, status=1).splitlines() if " error: " in line]
    lines = [int(line.split(":")[1]) for line in said]
    assert lines == [10, 11, 12, 13], said


def test_the_command_helps():
    for words in (["--help"], []):
        status = 0 if words else 64
        text = output(sys.executable, "-c", COMMAND, *words, status=status)
        assert all(f"\n  {word} " in text for word in ("run", "top", "doctor", "bench"))
    assert "there is no command 'rnu'" in output(sys.executable, "-c", COMMAND, "rnu", status=64)
    command = [sys.executable, "-m", "papilio", "run", "--help"]
    text = forked.run(command, capture_output=True, text=True, check=True).stdout
    assert text.startswith("usage: papilio run ") and "--grace" in text


def test_the_command_without_torch(bare):
    text = output(bare, "-c", COMMAND, "doctor", status=69)
    assert text.startswith("papilio: there is no torch for ") and text.count("\n") == 1
    assert "run" in output(bare, "-c", COMMAND, "--help")


@pytest.mark.quick
def test_invite_scores_and_top_need_no_torch(bare, tmp_path):
    released = pathlib.Path(REPOSITORY, "tests/released")
    shutil.copytree(released / "invitations/format-2/state", tmp_path / "state")
    (tmp_path / "state/owner/default.key").chmod(0o600)
    home = {"PAPILIO_HOME": str(tmp_path / "state")}
    assert "papilio.invite: wrote" in output(bare, "-c", COMMAND, "invite", "--no-slot", **home)
    ledger = (released / "ledgers/format-1.jsonl", "--trust=a3c2f18c9e352b0c248bf50c")
    assert "score" in output(bare, "-c", COMMAND, "scores", *ledger)
    assert "usage: papilio top" in output(bare, "-c", COMMAND, "top", "--help")


def test_a_wheel_selects_the_extension_for_this_torch(tmp_path):
    package = tmp_path / "papilio"
    package.mkdir()
    for name in set(os.listdir(f"{REPOSITORY}/papilio")) - {"_built.py", "_C.so", "__pycache__"}:
        (package / name).symlink_to(f"{REPOSITORY}/papilio/{name}")
    (package / "_built.py").write_text(f'TORCH = "1.0 {MINOR}"\nCUDA = ""\n')
    for minor, target in (("1.0", os.devnull), (MINOR, f"{REPOSITORY}/papilio/_C.so")):
        (package / f"torch{minor}").mkdir()
        (package / f"torch{minor}/_C.so").symlink_to(target)
    load = f"import sys; sys.path.insert(0, {str(tmp_path)!r}); from papilio import _native; "
    found = output(sys.executable, "-c", load + "print(_native.load().__file__)")
    assert found == f"{package}/torch{MINOR}/_C.so\n"


def test_the_command_with_another_torch(tmp_path):
    """Its package was built for torch 1.0."""
    package = tmp_path / "papilio"
    package.mkdir()
    for name in os.listdir(f"{REPOSITORY}/papilio"):
        (package / name).symlink_to(f"{REPOSITORY}/papilio/{name}")
    (package / "_built.py").unlink()
    (package / "_built.py").write_text('TORCH = "1.0"\nCUDA = ""\n')
    begin = f"import sys; sys.path.insert(0, {str(tmp_path)!r}); "
    text = output(sys.executable, "-c", begin + COMMAND, "run", "-n", "2", "x.py", status=69)
    assert text.startswith("papilio: papilio was built for torch 1.0") and text.count("\n") == 1


WITHOUT_IMPORT = """
import sys, torch, torch.distributed as dist
print([name for name in sys.modules if name.startswith("papilio")], flush=True)
dist.init_process_group("papilio", store=dist.HashStore(), rank=0, world_size=1)
dist.all_reduce(torch.ones(1))
print(dist.get_backend())
"""


@pytest.mark.quick
def test_torch_loads_the_package_only_for_a_group():
    assert output(sys.executable, "-c", WITHOUT_IMPORT) == "['papilio_entry']\npapilio\n"


@pytest.mark.parametrize("launched", [{}, {"PAPILIO_BACKEND": "papilio"}])
def test_a_broken_package_does_not_break_torch(tmp_path, launched):
    (tmp_path / "papilio.py").write_text("raise AttributeError('this Python lacks a call')")
    begin = f"import sys; sys.path.insert(0, {str(tmp_path)!r})"
    text = output(sys.executable, "-c", begin + WITHOUT_IMPORT, status=1, **launched)
    of_import, _, of_group = text.partition("['papilio_entry']\n")
    assert ("is not available: this Python lacks a call" in of_import) == bool(launched)
    assert of_group.endswith("AttributeError: this Python lacks a call\n")


def test_an_older_cxx_library_is_named_as_the_cause(tmp_path):
    """The extension is linked against a libstdc++ that is newer than any real one."""
    package = tmp_path / "papilio"
    package.mkdir()
    for name in set(os.listdir(f"{REPOSITORY}/papilio")) - {"_keys.so", "__pycache__"}:
        (package / name).symlink_to(f"{REPOSITORY}/papilio/{name}")
    (tmp_path / "library.cpp").write_text("void future() {}\n")
    (tmp_path / "versions").write_text("GLIBCXX_99 { global: *; };\n")
    (tmp_path / "keys.cpp").write_text("void future();\nvoid call() { future(); }\n")
    link = ["c++", "-shared", "-fPIC", "-nostdlib"]
    as_libstdcxx = f"-Wl,-soname,libstdc++.so.6,--version-script,{tmp_path}/versions"
    output(*link, as_libstdcxx, tmp_path / "library.cpp", "-o", tmp_path / "newer.so")
    output(*link, tmp_path / "keys.cpp", tmp_path / "newer.so", "-o", package / "_keys.so")
    load = f"import sys; sys.path.insert(0, {str(tmp_path)!r}); from papilio import _native; "
    text = output(sys.executable, "-c", load + "_native.keys()", status=1)
    assert "GLIBCXX_99" in text and "first in LD_LIBRARY_PATH" in text


FIND = "import sys; sys.path.insert(0, 'tools/install'); import target_torch; "


def test_a_build_without_torch_finds_that_of_the_installer(bare):
    """As under `python -m build` and uv: the build has an environment of its own."""
    ask = f"{FIND} print(target_torch.find().minor)"
    start = f"import subprocess; subprocess.run([{str(bare)!r}, '-c', {ask!r}], check=True)"
    assert output(sys.executable, "-c", start) == f"{MINOR}\n"


def test_a_build_for_an_environment_without_torch_says_so(bare):
    ask = FIND + "target_torch.find()"
    start = f"import subprocess; subprocess.run([{str(bare)!r}, '-c', {ask!r}])"
    text = output(bare, "-c", start)
    assert text.startswith(f"papilio: there is no torch in the environment of {bare}")
    assert "install torch 2.11 or newer there" in text and text.count("\n") == 1


def test_a_build_without_a_compiler_says_so():
    check = "import sys; sys.path.insert(0, 'tools/install'); import machine; machine.check()"
    assert output(sys.executable, "-c", check) == ""
    text = output(sys.executable, "-c", check, status=1, CXXFLAGS="-nostdinc")
    assert "lacks a C++23 compiler" in text and text.count("\n") == 1
    text = output(sys.executable, "-c", check, status=1, CXX="/nowhere/c++")
    assert "install g++-16" in text and text.count("\n") == 1


def test_a_build_with_an_older_gcc_names_the_version_that_it_needs(tmp_path):
    (tmp_path / "version").write_text("#define _GLIBCXX_RELEASE 15\n")
    check = "import sys; sys.path.insert(0, 'tools/install'); import machine; machine.check()"
    text = output(sys.executable, "-c", check, status=1, CXXFLAGS=f"-I{tmp_path}")
    assert "lacks GCC 16 or newer" in text and "set CXX" in text and text.count("\n") == 1
