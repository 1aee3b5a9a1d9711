"""Tries every way in which people install papilio, each in a fresh environment of its own.

    .venv/bin/python tools/packages.py [PART ...] [--torch 2.14]      (make suite NAME=packages)

A part is a line as it is typed, with the environment active.
After it tests/compatibility/wheel/program.py has to
run under torchrun, from a folder outside of the repository; or the line has to fail with a sentence
that says what to do. One line is printed for each, with its time; the exit status is 0 when all of
it held. The parts install what is committed, but for `wheel`: it installs the result of `make
wheel` with no compiler on the path. The first time fetches every torch (3 GB each).
"""

import argparse
import dataclasses
import os
import pathlib
import re
import shutil
import subprocess
import sys
import time
import zipfile

ROOT = pathlib.Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT / "tools" / "install"))

from target_torch import pinned, supported  # noqa: E402

# Outside the checkout, and always the same paths: ccache knows what it has compiled.
HOME = pathlib.Path.home() / ".cache" / "papilio-packages"
DIST = ROOT / "dist"
BUILD_NEEDS = "'setuptools>=77' cmake ninja libucx-cu13"

# What is typed, and works.
INSTALLS = {
    "unpinned": "pip install torch && pip install git+{url}",
    "pip-git": "pip install git+{url}",
    "pip-folder": "cd {clone} && pip install .",
    "pip-editable": "cd {clone} && pip install -e .",
    "no-isolation": f"pip install {BUILD_NEEDS} && pip install --no-build-isolation git+{{url}}",
    "sdist": "pip install build && python -m build --sdist -o sdist {clone} && pip install sdist/*",
    "uv-git": "uv pip install git+{url}",
    "uv-folder": "cd {clone} && uv pip install .",
    "uv-elsewhere": "deactivate && uv pip install --python {environment} {clone}",
    "wheel": "pip install {dist}/papilio-*-{python}-*manylinux*.whl",
}
# These run with every supported torch, and the others with the newest one.
FOR_EVERY_TORCH = ("pip-git", "wheel")
# These also run the README's training, in which a rank is killed and comes back.
WITH_TRAINING = ("unpinned", "pip-git", "wheel")
# What can not work, and the sentence that says what to do. `torch` is what is there, if any.
REFUSALS = {
    "without-torch": (None, "pip install {clone}", "install torch {supported} there"),
    "uv-without-torch": (None, "uv pip install {clone}", "install torch {supported} there"),
    "old-torch": ("2.9.1", "pip install {clone}", "has torch 2.9.1, papilio needs torch"),
    "without-compiler": (
        "{torch}.0",
        "CXX=/nowhere/c++ pip install {clone}",
        "install g++-16",
    ),
    "without-headers": (
        "{torch}.0",
        "CXXFLAGS=-nostdinc pip install {clone}",
        "this machine lacks",
    ),
}


class Failed(Exception):
    """A part did not do what it should; the text says what it did."""


@dataclasses.dataclass
class Place:
    """A fresh environment, a fresh clone, and an empty folder to type in."""

    torch: str  # the minor version
    folder: pathlib.Path
    compiler: bool = True  # without one, the path has only the environment
    names: dict[str, str] = dataclasses.field(default_factory=dict)

    def __post_init__(self) -> None:
        shutil.rmtree(self.folder, ignore_errors=True)
        (self.folder / "here").mkdir(parents=True)
        clone = self.folder / "a clone"
        self.names = {
            "clone": str(clone),
            "dist": str(DIST),
            "environment": str(self.environment),
            "python": f"cp{sys.version_info.major}{sys.version_info.minor}",
            "supported": f"{supported()[0]} or newer",
            "torch": self.torch,
            "url": clone.as_uri(),
        }
        _run(["git", "clone", "-q", str(ROOT), self.names["clone"]])
        # A commit of its own: uv keeps what it has built from one.
        git = ["git", "-C", str(clone), "-c", "user.name=papilio", "-c", "user.email=papilio"]
        _run([*git, "commit", "-q", "--allow-empty", "-m", "to be installed"])
        _run([uv(), "venv", "-q", "--seed", "--python", sys.executable, str(self.environment)])

    @property
    def environment(self) -> pathlib.Path:
        return self.folder / "environment"

    def install_torch(self, minor: str) -> None:
        python = str(self.environment / "bin" / "python")
        _run([uv(), "pip", "install", "-q", "--python", python, pinned(minor), "numpy"])

    def pretend_torch(self, version: str) -> None:
        """As much of a torch as says which one it is."""
        (package,) = self.environment.glob("lib/python*/site-packages")
        (package / "torch").mkdir()
        (package / "torch" / "__init__.py").touch()
        (package / "torch" / "version.py").write_text(f"__version__ = '{version}'\n")

    def type(self, line: str, seconds: int = 3600) -> subprocess.CompletedProcess:
        """The line in a shell, with the environment active; after that time all of it is ended."""
        words = {name: f"'{text}'" for name, text in self.names.items()} | {"torch": self.torch}
        path = "" if self.compiler else "PATH=$VIRTUAL_ENV/bin; "
        shell = f"set -e; source '{self.environment}/bin/activate'; {path}{line.format(**words)}"
        environment = {key: text for key, text in os.environ.items() if key != "PYTHONPATH"}
        environment["PATH"] = f"{environment['PATH']}:{pathlib.Path(uv()).parent}"
        return subprocess.run(
            ["timeout", "--kill-after=5", str(seconds), "bash", "-c", shell],
            cwd=self.folder / "here",
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )


def uv() -> str:
    return shutil.which("uv") or str(ROOT / "build" / "tools" / "uv" / "bin" / "uv")


def _run(command: list[str]) -> None:
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    if done.returncode != 0:
        raise Failed(f"{command} ended with {done.returncode}:\n{done.stdout[-3000:]}")


def _works(done: subprocess.CompletedProcess) -> str:
    if done.returncode != 0:
        raise Failed(f"exit status {done.returncode}:\n{done.stdout[-3000:]}")
    return done.stdout


def install(part: str, place: Place) -> str:
    """Types the line and runs the program; what the program says."""
    if part != "unpinned":
        place.install_torch(place.torch)
    log = _works(place.type(INSTALLS[part]))
    wanted = "papilio: compiling for torch"
    if part != "wheel" and wanted not in log:
        raise Failed(f"the installer did not show {wanted!r}:\n{log[-3000:]}")
    line = run_program(place, "" if part == "unpinned" else place.torch)
    return f"{line}; {train(place)}" if part in WITH_TRAINING else line


def run_program(place: Place, torch: str) -> str:
    """Returns the versions that the program reports, whose torch must be of that minor."""
    shutil.copy(ROOT / "tests/compatibility/wheel" / "program.py", place.folder / "here")
    said = _works(place.type("torchrun --nproc-per-node=2 program.py", seconds=300))
    line = next(line for line in said.splitlines() if line.startswith("papilio "))
    if torch and f"torch {torch}." not in line:
        raise Failed(f"the wrong torch: {line}")
    _works(place.type("papilio run -n 2 program.py", seconds=300))
    return line


def train(place: Place) -> str:
    """Runs the README's training, which must end with equal parameters on all four ranks."""
    shutil.copy(ROOT / "examples" / "train_restarts.py", place.folder / "here")
    log = _works(place.type("papilio run -n 4 --restarts 2 train_restarts.py", seconds=300))
    back = re.search(r"is back at step \d+", log)
    checksums = re.findall(r"step 1500: parameters (\w+)", log)
    if (
        "killed by SIGKILL" not in log
        or not back
        or not checksums
        or checksums != checksums[:1] * 4
    ):
        raise Failed(f"no kill, no return, or unequal parameters:\n{log[-3000:]}")
    return f"the killed rank {back[0]}, parameters are equal"


def refuse(part: str, place: Place) -> str:
    """Types the line, which has to fail with its sentence."""
    torch, line, sentence = REFUSALS[part]
    if torch is not None:
        place.pretend_torch(torch.format(**place.names))
    done = place.type(line)
    wanted = sentence.format(**place.names)
    said = [text.strip() for text in done.stdout.splitlines() if wanted in text]
    if done.returncode == 0 or len(said) != 1 or "Traceback" in done.stdout:
        raise Failed(f"no single line with {wanted!r}:\n{done.stdout[-3000:]}")
    return said[0]


def check_wheel(place: Place) -> str:
    """It has every module, and no second copy of torch or UCX, which would break both. Its commands
    find their extension, and it survives an upgrade of torch."""
    (wheel,) = DIST.glob(f"papilio-*-{place.names['python']}-*manylinux*.whl")
    with zipfile.ZipFile(wheel) as archive:
        names = archive.namelist()
    known = r"papilio/(_keys|torch[\d.]+/_C)\.so|papilio\.libs/lib(ssl|crypto)-.*"
    foreign = [name for name in names if ".so" in name and not re.fullmatch(known, name)]
    modules = {str(p.relative_to(ROOT)) for p in (ROOT / "papilio").rglob("*.py")}
    missing = (modules | {"papilio_entry.py", "papilio/py.typed"}) - set(names)
    if foreign or missing:
        raise Failed(f"{wheel.name} has {foreign}, lacks {sorted(missing)}")
    ledger = "{clone}/tests/released/ledgers/format-1.jsonl --trust=a3c2f18c9e352b0c248bf50c"
    _works(place.type(f"papilio scores {ledger}"))
    if place.torch != supported()[0]:
        return ""
    place.install_torch(supported()[-1])
    return f"; after an upgrade: {run_program(place, supported()[-1])}"


def attempt(part: str, torch: str) -> bool:
    """One part in one place, which is gone afterwards; prints how it went."""
    begin = time.monotonic()
    folder = HOME / f"torch{torch}"
    try:
        place = Place(torch, folder, compiler=part != "wheel")
        said = (install if part in INSTALLS else refuse)(part, place)
        if part == "wheel":
            said += check_wheel(place)
    except Failed as error:
        said = str(error)
        good = False
    else:
        good = True
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    seconds = time.monotonic() - begin
    print(
        f"{'ok  ' if good else 'FAIL'} {part}, torch {torch}, {seconds:.0f} s: {said}", flush=True
    )
    return good


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    every = [*INSTALLS, *REFUSALS]
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"of {', '.join(every)}")
    parser.add_argument("--torch", nargs="+", choices=[*supported(), "all"])
    options = parser.parse_args()
    if unknown := set(options.parts) - set(every):
        parser.error(f"there is no part {', '.join(sorted(unknown))}; there are {', '.join(every)}")
    good = True
    for part in options.parts or every:
        chosen = options.torch or (["all"] if part in FOR_EVERY_TORCH else supported()[-1:])
        chosen = supported() if "all" in chosen else chosen
        # A refusal needs no torch but the one it names.
        for torch in chosen if part in INSTALLS else chosen[-1:]:
            good = attempt(part, torch) and good
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main())
