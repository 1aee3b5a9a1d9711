"""Finds the torch that a build is for: the one that papilio will run with.

pip, uv and `build` run a build in an environment of its own, from which the user's torch is not to
be seen. The process that started the build is the one that knows where the result goes.
"""

import argparse
import dataclasses
import os
import pathlib
import re
import shutil
import subprocess
import sys

ROOT = pathlib.Path(__file__).resolve().parents[2]
_WHERE = "import importlib.util as u; print(u.find_spec('torch').submodule_search_locations[0])"


@dataclasses.dataclass(frozen=True)
class Torch:
    folder: pathlib.Path  # site-packages/torch
    version: str  # "2.14.1+cu130"

    @property
    def minor(self) -> str:
        return ".".join(self.version.split(".")[:2])

    @property
    def next_minor(self) -> str:
        major, minor = self.minor.split(".")
        return f"{major}.{int(minor) + 1}"


@dataclasses.dataclass(frozen=True)
class _Process:
    """How the installer was started."""

    program: str  # its file
    words: list[str]
    environment: dict[str, str]
    folder: str

    @staticmethod
    def parent() -> "_Process":
        proc = pathlib.Path("/proc") / str(os.getppid())
        entries = os.fsdecode((proc / "environ").read_bytes()).split("\0")
        return _Process(
            os.readlink(proc / "exe"),
            os.fsdecode((proc / "cmdline").read_bytes()).split("\0")[:-1],
            dict(entry.split("=", 1) for entry in entries if "=" in entry),
            os.readlink(proc / "cwd"),
        )

    def torch_of(self, python: str) -> str:
        return _output([python, "-c", _WHERE], "/", self.environment)

    def target_python(self) -> str:
        """The interpreter of the environment that it installs into; empty: not known."""
        if os.path.basename(self.program) == "uv":
            return self._target_of_uv()
        first = self.words[0] if self.words else ""
        if "/" in first:
            return os.path.join(self.folder, first)
        return shutil.which(first, path=self.environment.get("PATH")) or ""

    def _target_of_uv(self) -> str:
        parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False, exit_on_error=False)
        parser.add_argument("-p", "--python")
        parser.add_argument("--system", action="store_true")
        given, others = parser.parse_known_args(self.words[1:])
        command = [self.program, "python", "find", "--no-python-downloads"]
        if "pip" in others:  # its commands care for the active environment, not for the project's
            command.append("--no-project")
        if given.system:
            command.append("--system")
        if given.python:
            command.append(given.python)
        return _output(command, self.folder, self.environment)


def _output(command: list[str], folder: str, environment: dict[str, str] | None = None) -> str:
    """What the command prints; empty when it fails."""
    done = subprocess.run(command, env=environment, cwd=folder, capture_output=True, text=True)
    return done.stdout.strip() if done.returncode == 0 else ""


def supported() -> list[str]:
    """Torch minors, oldest first: those whose packages are pinned."""
    names = [path.stem for path in ROOT.glob("requirements/torch*.lock")]
    minors = [name.removeprefix("torch") for name in names]
    return sorted(minors, key=_numbers)


def pinned(minor: str) -> str:
    """The requirement for the tested release of that minor, such as "torch==2.14.1"."""
    lines = (ROOT / f"requirements/torch{minor}.lock").read_text().splitlines()
    return next(line for line in lines if line.startswith("torch=="))


def _numbers(minor: str) -> list[int]:
    return [int(number) for number in minor.split(".")]


def untested(torch: Torch) -> str:
    """The warning for a torch that is newer than all supported ones; otherwise empty."""
    newest = supported()[-1]
    if _numbers(torch.minor) <= _numbers(newest):
        return ""
    return (
        f"warning: torch {torch.version} is newer than {newest}, the newest tested version. If the "
        f"build or `papilio doctor` fails, install 'torch=={newest}.*'"
    )


def _at(folder: str) -> Torch:
    text = (pathlib.Path(folder) / "version.py").read_text()
    match = re.search(r"^__version__ = '(.+)'", text, re.MULTILINE)
    if match is None:
        sys.exit(f"papilio: {folder}/version.py does not say which torch that is; reinstall torch")
    return Torch(pathlib.Path(folder), match[1])


def given() -> list[Torch]:
    """The versions that tools/build_wheel.py names for a wheel that serves several."""
    folders = os.environ.get("PAPILIO_TORCH_FOLDERS", "").split(os.pathsep)
    return [_at(folder) for folder in folders if folder]


def find() -> Torch:
    """That torch; if there is none, or it is too old, the program ends with one line."""
    minors = supported()
    wanted = f"torch {minors[0]} or newer"
    # Here, when the build is not isolated or was given a torch.
    folder, python = _output([sys.executable, "-c", _WHERE], "/"), sys.executable
    if not folder:
        try:
            installer = _Process.parent()
            python = installer.target_python()
            folder = installer.torch_of(python) if python else ""
        except OSError:  # another user's, or gone
            python = ""
    if not folder:
        where = f"the environment of {python}" if python else "the environment it is installed into"
        sys.exit(
            f"papilio: there is no torch in {where}, and papilio is built for the torch that it "
            f"will run with: install {wanted} there, then papilio (if it is there, install papilio "
            "with --no-build-isolation)"
        )
    torch = _at(folder)
    if _numbers(torch.minor) < _numbers(minors[0]):
        sys.exit(f"papilio: {python} has torch {torch.version}, papilio needs {wanted}")
    return torch
