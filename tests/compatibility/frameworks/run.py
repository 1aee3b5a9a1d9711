"""Runs the recipes of docs/frameworks.md.

    make suite NAME=frameworks                          (all of them)
    make suite NAME=frameworks ARGS="accelerate ray"    (these)

``with_NAME.py`` is run by two ranks with Gloo, then with Papilio, from the same seeds, and prints
its losses with all their digits. A sum of two numbers has one rounding whatever the order, so the
losses must be equal to the last digit. In ``restart_NAME.py`` one of three ranks is killed and
restarted; it must come back, and all end with the same parameters. ``diloco_NAME.py`` runs on two
ranks, which must end with the same parameters and a lower loss. One line per recipe; exit status 0
when all hold.
"""

import argparse
import json
import os
import pathlib
import re
import subprocess
import sys
import tempfile
import time

ROOT = pathlib.Path(__file__).resolve().parents[3]
RECIPES = ROOT / "examples" / "frameworks"
LIMIT = 900  # seconds for one run
LAUNCHES_ITSELF = {"ray"}
# A network namespace that has nothing but loopback: some frameworks look for updates or for the
# cloud that they run in.
INDOORS = ["unshare", "-n" if os.geteuid() == 0 else "-rn", "sh", "-c"]
ENTER = 'ip link set lo up && exec "$@"'


class Failed(Exception):
    """The text says why."""


def names() -> list:
    recipes = [path.stem.removeprefix("with_") for path in RECIPES.glob("*.py")]
    return sorted(recipes, key=lambda name: (name.startswith("restart_"), name))


def run(name: str, backend: str, folder: pathlib.Path) -> str:
    """What the recipe prints."""
    if name in LAUNCHES_ITSELF:
        program = [f"{RECIPES}/with_{name}.py"]
    elif name.startswith("restart_"):
        program = ["-m", "papilio.run", "-n", "3", "--restarts", "1", f"{RECIPES}/{name}.py"]
    elif name.startswith("diloco_"):
        program = ["-m", "papilio.run", "-n", "2", f"{RECIPES}/{name}.py"]
    else:
        program = ["-m", "papilio.run", "-n", "2", f"{RECIPES}/with_{name}.py"]
    environment = os.environ | {
        "BACKEND": backend,
        "HF_HUB_OFFLINE": "1",
        "OMP_NUM_THREADS": "1",
        "PAPILIO_EVENTS_FILE": str(folder / f"{backend}.{{pid}}.jsonl"),
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_raylet_start_wait_time_s": "300",  # its default is too short for a busy machine
        "TMPDIR": str(folder),
    }
    done = subprocess.run(
        [*INDOORS, ENTER, "sh", sys.executable, *program],
        cwd=folder,
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=LIMIT,
    )
    if done.returncode != 0:
        raise Failed(f"{backend}: exit status {done.returncode}\n{done.stdout[-6000:]}")
    return done.stdout


def losses(name: str, backend: str, folder: pathlib.Path) -> list:
    output = run(name, backend, folder)
    found = re.findall(r"^(?:\[rank 0\] )?((?:step \d+ \w*)?loss .*)$", output, re.M)
    if not found:
        raise Failed(f"{backend}: no losses in its output\n{output[-6000:]}")
    return found


def averages(folder: pathlib.Path, backend: str) -> int:
    """All-reduces that went through Papilio, by its own account."""
    lines = [line for file in folder.glob(f"{backend}.*.jsonl") for line in file.open()]
    return sum(json.loads(line).get("op") == "allreduce" for line in lines)


def compare(name: str) -> str:
    """What holds, in a line; Failed when it does not."""
    with tempfile.TemporaryDirectory(prefix=f"papilio-{name}-") as folder:
        here = pathlib.Path(folder)
        begin = time.monotonic()
        gloo = losses(name, "gloo", here)
        between = time.monotonic()
        papilio = losses(name, "papilio", here)
        end = time.monotonic()
        if gloo != papilio:
            pairs = zip(gloo, papilio, strict=False)
            first = next((pair for pair in pairs if pair[0] != pair[1]), (len(gloo), len(papilio)))
            raise Failed(f"gloo has {first[0]!r}, papilio {first[1]!r}")
        through = averages(here, "papilio")
        if not through or averages(here, "gloo"):
            raise Failed(f"{through} all-reduces went through papilio: the recipe does not use it")
    return (
        f"{len(papilio)} lines of losses equal to the last digit, {through} all-reduces "
        f"(gloo {between - begin:.0f} s, papilio {end - between:.0f} s)"
    )


def come_back(name: str) -> str:
    """The same for a recipe in which a rank is killed and restarted."""
    with tempfile.TemporaryDirectory(prefix=f"papilio-{name}-") as folder:
        begin = time.monotonic()
        output = run(name, "papilio", pathlib.Path(folder))
        if "killed by SIGKILL" not in output or "with ranks 0,1,2; new: 1" not in output:
            raise Failed(f"rank 1 was not killed, or did not come back\n{output[-6000:]}")
        ends = re.findall(r"^\[rank \d\] END (.*)$", output, re.M)
        if len(ends) != 3 or len(set(ends)) != 1:
            raise Failed(f"the ranks end with {ends}")
        seconds = time.monotonic() - begin
        return f"rank 1 was killed and is back, all end with {ends[0]} ({seconds:.0f} s)"


def average(name: str) -> str:
    """The same for a recipe with DiLoCo."""
    with tempfile.TemporaryDirectory(prefix=f"papilio-{name}-") as folder:
        output = run(name, "papilio", pathlib.Path(folder))
    ends = re.findall(r"^\[rank \d\] END loss (\S+) to (\S+) (.*)$", output, re.M)
    if len(ends) != 2 or len({end[1:] for end in ends}) != 1:
        raise Failed(f"the ranks end with {ends}\n{output[-6000:]}")
    before, after, rest = ends[0]
    if not float(after) < float(before) / 2:
        raise Failed(f"the loss went from {before} to {after}")
    return f"the loss fell from {before} to {after}, all end with {rest}"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("recipes", nargs="*", help=f"of {', '.join(names())} (default: all)")
    chosen = parser.parse_args().recipes or names()
    if unknown := set(chosen) - set(names()):
        parser.error(f"no recipe for {', '.join(sorted(unknown))}; there are {', '.join(names())}")
    failed = 0
    for name in chosen:
        try:
            check = {"restart": come_back, "diloco": average}.get(name.split("_")[0], compare)
            print(f"{name:<21} ok      {check(name)}", flush=True)
        except (Failed, subprocess.TimeoutExpired) as error:
            failed += 1
            print(f"{name:<21} FAILED  {error}", flush=True)
    return failed != 0


if __name__ == "__main__":
    sys.exit(main())
