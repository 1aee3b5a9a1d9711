"""Runs one tier of the C++ tests with CTest and of the Python tests with pytest.

Labels and markers select the tests. The last line is ``N passed, N failed, N skipped``, where a
program that crashes or hangs counts as failed. Logs, results and the cost of each Python test stay
in build/PRESET/test-results/TIER.
"""

import argparse
import contextlib
import dataclasses
import os
import pathlib
import signal
import subprocess
import sys
import time
import xml.etree.ElementTree as ET
from collections.abc import Mapping, Sequence

ROOT = pathlib.Path(__file__).resolve().parent.parent
FRAMEWORKS = "tests/compatibility/frameworks"
# Leak reports of code that is not ours: UCX keeps its tables until the process ends.
SANITIZER_ENVIRONMENT = {
    "ASAN_OPTIONS": "detect_leaks=1:abort_on_error=0",
    "LSAN_OPTIONS": f"suppressions={ROOT}/tools/lsan.supp:print_suppressions=0",
    "UBSAN_OPTIONS": "print_stacktrace=1:halt_on_error=1",
    "TSAN_OPTIONS": "halt_on_error=1:second_deadlock_stack=1",
    "UCX_MEM_MMAP_HOOK_MODE": "none",
    "UCX_LOG_LEVEL": "fatal",
}


@dataclasses.dataclass(frozen=True)
class Tier:
    markers: str
    labels: str | None  # a regular expression; None selects no C++ test
    callbacks: bool = False  # also the tests that need transformers and Lightning
    # Workers share a file's tests unless that would repeat expensive fixtures of its module.
    distribution: str = "worksteal"


TIERS = {
    "quick": Tier("quick", "quick"),
    "rest": Tier("not quick and not nightly", "slow", callbacks=True),
    "ci": Tier("not nightly", "quick|slow", callbacks=True),
    "nightly": Tier("nightly", None, distribution="loadfile"),
    "timing": Tier("timing", "quick|slow"),
    "all": Tier("", "quick|slow", distribution="loadfile"),
}


@dataclasses.dataclass
class Tally:
    passed: int = 0
    skipped: int = 0
    failures: list[str] = dataclasses.field(default_factory=list)

    def add_junit(self, path: pathlib.Path) -> None:
        """Adds the results of one XML file, unless it is missing or damaged."""
        with contextlib.suppress(OSError, ET.ParseError):
            for case in ET.parse(path).getroot().iter("testcase"):
                faults = [*case.iter("failure"), *case.iter("error")]
                if faults:
                    messages = "\n".join(fault.get("message", "") for fault in faults)
                    details = messages + case.findtext("system-out", "")
                    self.failures.append(f"{case.get('name')}: {details[:2000]}")
                elif case.find("skipped") is not None:
                    self.skipped += 1
                else:
                    self.passed += 1


def run(command: Sequence[str], timeout: float, env: Mapping[str, str], log: pathlib.Path) -> int:
    """Returns the exit status, which is 124 after the timeout. Leaves no process behind."""
    with open(log, "wb") as file:
        process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=subprocess.STDOUT,
            cwd=ROOT,
            env=env,
            preexec_fn=os.setpgrp,  # The ranks that it starts end with it.
        )
        try:
            return process.wait(timeout=timeout)
        except subprocess.TimeoutExpired:
            return 124
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def run_program(
    command: Sequence[str], results: pathlib.Path, timeout: float, env: Mapping[str, str]
) -> Tally:
    """``results`` is the JUnit file that the command writes."""
    name = results.stem
    log = results.with_suffix(".log")
    results.unlink(missing_ok=True)
    begin = time.monotonic()
    status = run(command, timeout, env, log)
    tally = Tally()
    tally.add_junit(results)
    if not tally.failures and (status != 0 or not tally.passed):
        tally.failures.append(f"{name}: exit status {status}")
    duration = f"in {time.monotonic() - begin:.0f} s"
    if not tally.failures:
        print(f"ok   {name}: {tally.passed} tests {duration}", flush=True)
        return tally
    print(f"FAIL {name} ({'timed out' if status == 124 else f'exit status {status}'}) {duration}")
    # The tests that ran after a failure may have pushed it out of the end of the log.
    print(log.read_text(errors="replace")[-20000:], *tally.failures[:20], sep="\n", flush=True)
    return tally


def run_cpp(options: argparse.Namespace, labels: str, out: pathlib.Path) -> Tally:
    results = out / "ctest.xml"
    command = ["ctest", "--test-dir", f"build/{options.preset}", "--label-regex", labels]
    limit = "3600" if options.preset in ("asan", "tsan") else "900"  # seconds for each test
    command += ["--parallel", str(options.jobs), "--timeout", limit, "--output-on-failure"]
    command += ["--output-junit", str(results)]
    return run_program(command, results, options.timeout, os.environ | SANITIZER_ENVIRONMENT)


def run_python(options: argparse.Namespace, pytest: list[str], results: pathlib.Path) -> Tally:
    costs = results.with_suffix(".tsv")
    costs.unlink(missing_ok=True)
    command = [*pytest, "-q", "--timeout=300", "--durations=15", "-m", TIERS[options.tier].markers]
    command += [f"--costs={costs}", f"--junitxml={results}"]
    # Without cached bytecode, every rank of every test compiles the modules that it imports.
    env = os.environ | {"PYTHONDONTWRITEBYTECODE": ""}
    return run_program(command, results, options.timeout, env)


def run_callbacks(options: argparse.Namespace, out: pathlib.Path) -> Tally:
    if status := subprocess.call([f"{FRAMEWORKS}/environment.sh", "callbacks"], cwd=ROOT):
        return Tally(failures=[f"{FRAMEWORKS}/environment.sh: exit status {status}"])
    pytest = [
        "build/frameworks/bin/python",
        "-m",
        "pytest",
        f"{FRAMEWORKS}/test_callback_faults.py",
        f"{FRAMEWORKS}/test_saves_on_demand.py",
    ]
    return run_python(options, pytest, out / "callbacks.xml")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--preset", default="release")
    parser.add_argument("--only", choices=("cpp", "python"))
    parser.add_argument("--tier", choices=TIERS, default="all")
    parser.add_argument("--timeout", type=float, default=7200, help="seconds per program")
    # Many tests mostly wait, so two more than there are processors keep these busy.
    processors = len(os.sched_getaffinity(0))
    parser.add_argument("--jobs", type=int, default=min(processors + 2, 6), help="tests at a time")
    options = parser.parse_args()
    tier = TIERS[options.tier]
    out = ROOT / "build" / options.preset / "test-results" / options.tier
    out.mkdir(parents=True, exist_ok=True)

    tallies = []
    if options.only != "python" and tier.labels is not None:
        tallies.append(run_cpp(options, tier.labels, out))
    if options.only != "cpp":
        pytest = [sys.executable, "-m", "pytest"]
        if options.jobs > 1:
            pytest += ["-n", str(options.jobs), f"--dist={tier.distribution}"]
        tallies.append(run_python(options, pytest, out / "pytest.xml"))
        if tier.callbacks:
            tallies.append(run_callbacks(options, out))

    failures = [failure for tally in tallies for failure in tally.failures]
    passed = sum(tally.passed for tally in tallies)
    skipped = sum(tally.skipped for tally in tallies)
    for failure in failures[:20]:
        print(f"FAILED {failure[:500]}")
    print(f"{passed} passed, {len(failures)} failed, {skipped} skipped")
    return 1 if failures or not passed else 0


if __name__ == "__main__":
    sys.exit(main())
