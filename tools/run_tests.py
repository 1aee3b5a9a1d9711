"""Runs the C++ test programs of a preset and the Python tests; the last line counts them all.

    tools/run_tests.py [--preset release] [--only cpp|python] [--build] [--timeout SECONDS]
                       [--tier all|quick|rest]

Last line: ``N passed, N failed, N skipped``. A program that crashes or hangs counts as failed.

``quick`` are the Python tests of tests/quick.txt and the C++ tests outside SLOW_CPP, and ``rest``
are the others.

Most Python tests wait for time to pass. ``--build``: what they leave of the processors builds the
C++ tests and the CUDA kernels meanwhile, and runs those whose time is simulated.
"""

import argparse
import contextlib
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import time
import xml.etree.ElementTree as ET
from concurrent.futures import ThreadPoolExecutor

ROOT = pathlib.Path(__file__).resolve().parent.parent
# In simulated time, each in one thread: so many parts of them run beside each other.
SIMULATED = {"core_test": 1, "fault_test": 1, "roster_test": 1, "sim_test": 2, "trace_test": 1}
# GoogleTest filters for the cases that take many seconds each.
SLOW_CPP = [
    "Broadcast.SurvivorsAgree*",
    "Detour.*",
    "FloatSum.DividesEveryMantissa*",
    "Frozen.Memory*",
    "Frozen.Many*",
    "Groups.ABrokenRecord",
    "Links.TwoHomes*",
    "OnDevice.*",
    "Random.AllEnterTheSameViewWhoeverFails",
    "Random.AllGetTheSame*",
    "RandomJobs.On*",
    "Rdma.ReportsAFabric*",
    "Scenario.AChairThatIsCutOff*",
    "SteadyRounds.N*",
    "StrictDeath.*",
    "Swarms.*",
    "Ways.*",
]
CPP_FILTERS = {"all": "*", "quick": "-" + ":".join(SLOW_CPP), "rest": ":".join(SLOW_CPP)}
MARKERS = {"all": "", "quick": "quick", "rest": "not quick"}
# These Python tests tolerate load, so a second process runs them beside the rest. It should end
# before the first one reaches tests/faults, where many tests check deadlines.
BESIDE = [
    "tests/integration/groups/test_start.py",
    "tests/integration/groups/test_start_networks.py",
    "tests/integration/groups/test_meeting.py",
    "tests/integration/groups/test_store_entries.py",
    "tests/integration/training/test_checkpoints.py",
    "tests/integration/training/test_checkpoint_folders.py",
    "tests/integration/training/test_returning_programs.py",
    "tests/integration/training/test_check.py",
    "tests/integration/training/test_live_group.py",
    "tests/integration/training/test_rejoin.py",
    "tests/integration/groups/test_listening.py",
    "tests/integration/commands/test_run.py",
    "tests/integration/commands/test_run_restarts.py",
    "tests/integration/commands/test_scores.py",
    "tests/integration/diloco",
    "tests/integration/internet",
    "tests/integration/open",
    "tests/integration/pools",
    "tests/integration/gpu/test_gpu_costs.py",
    "tests/integration/gpu/test_gpu_diloco.py",
    "tests/integration/gpu/test_gpu_training.py",
    "tests/compatibility",
    "tests/tooling",
]
# These check durations or are much slower under load, so they run after all other Python tests.
ALONE = [
    "tests/simulation/training",
    "tests/integration/commands/test_demo.py",
    "tests/integration/commands/test_bench_faults.py",
    "tests/integration/collectives/test_matrix.py",
    "tests/integration/collectives/test_monitored_barrier.py",
    "tests/integration/collectives/test_strict.py",
    "tests/integration/commands/test_peers.py",
    "tests/integration/groups/test_reconfigure.py",
    "tests/integration/groups/test_teardown.py",
    "tests/integration/training/test_slow_ranks.py",
]
# Gives way to whatever else wants to run.
IDLE = ["chrt", "--idle", "0"] if shutil.which("chrt") else ["nice", "-n", "19"]
# Leak reports of code that is not ours: UCX keeps its tables until the process ends.
SANITIZER_ENVIRONMENT = {
    "ASAN_OPTIONS": "detect_leaks=1:abort_on_error=0",
    "LSAN_OPTIONS": f"suppressions={ROOT}/tools/lsan.supp:print_suppressions=0",
    "UBSAN_OPTIONS": "print_stacktrace=1:halt_on_error=1",
    "TSAN_OPTIONS": "halt_on_error=1:second_deadlock_stack=1",
    "UCX_MEM_MMAP_HOOK_MODE": "none",
    "UCX_LOG_LEVEL": "fatal",
}


class Tally:
    def __init__(self):
        self.passed = self.failed = self.skipped = 0
        self.reasons: list[str] = []  # one per failure

    def add(self, other: "Tally") -> None:
        self.passed += other.passed
        self.failed += other.failed
        self.skipped += other.skipped
        self.reasons += other.reasons

    def add_junit(self, path: pathlib.Path) -> bool:
        """Adds the results of one XML file; False when it is missing or damaged."""
        try:
            root = ET.parse(path).getroot()
        except (OSError, ET.ParseError):
            return False
        for case in root.iter("testcase"):
            if faults := [*case.iter("failure"), *case.iter("error")]:
                self.failed += 1
                said = "\n".join(fault.get("message", "") for fault in faults)
                self.reasons.append(f"{case.get('classname')}.{case.get('name')}: {said[:2000]}")
            elif case.find("skipped") is not None or case.get("status") == "notrun":
                self.skipped += 1
            else:
                self.passed += 1
        return True


def run(command, timeout, environment, log):
    """Return code, 'timeout' as 124; output goes to `log`. Leaves no process behind."""
    with open(log, "wb") as file:
        process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=subprocess.STDOUT,
            cwd=ROOT,
            env=environment,
            # A group of its own: the ranks it starts end with it. Not a session, since Linux shares
            # the processors equally among those (autogroup), however idle their processes are.
            preexec_fn=os.setpgrp,
        )
        try:
            return process.wait(timeout=timeout)
        except subprocess.TimeoutExpired:
            return 124
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def run_program(name, command, timeout, environment, out) -> Tally:
    tally = Tally()
    xml = out / f"{name}.xml"
    log = out / f"{name}.log"
    xml.unlink(missing_ok=True)
    start = time.monotonic()
    code = run(command(xml), timeout, environment, log)
    complete = tally.add_junit(xml)
    if code != 0 and not tally.failed or not complete:
        tally.failed += 1
        tally.reasons.append(f"{name}: exit status {code}")
    good = not tally.failed
    why = "" if good else (" (timed out)" if code == 124 else f" (exit status {code})")
    print(
        f"{'ok  ' if good else 'FAIL'} {name}{why} in {time.monotonic() - start:.0f} s", flush=True
    )
    if not good:
        # The tests that ran after a failure may have pushed it out of the end of the log.
        print(log.read_text(errors="replace")[-20000:], *tally.reasons[:20], sep="\n", flush=True)
    return tally


class Programs:
    """The C++ tests of one preset."""

    def __init__(self, preset: str, timeout: float, out: pathlib.Path, tier: str):
        self.preset, self.timeout, self.out = preset, timeout, out
        self.environment = os.environ | SANITIZER_ENVIRONMENT | {"GTEST_FILTER": CPP_FILTERS[tier]}
        self.ran: set = set()

    def build(self) -> Tally:
        tally = Tally()
        log = self.out / "build.log"
        for tool in (["tools/build.sh", self.preset], ["tools/build_cuda.sh", "--if-there"]):
            good = run([*IDLE, *tool], self.timeout, os.environ, log) == 0
            print(log.read_text(errors="replace"), end="", flush=True)
            if not good:
                tally.failed += 1
                tally.reasons.append(f"{tool[0]} failed")
        return tally

    def run(self, simulated: bool = False, prefix: tuple = ()) -> Tally:
        """Those that have not run; ``simulated``: of them, those that need no clock."""
        tally = Tally()
        for program in sorted((ROOT / "build" / self.preset).glob("*_test")):
            if program.name in self.ran or (simulated and program.name not in SIMULATED):
                continue
            self.ran.add(program.name)
            count = SIMULATED.get(program.name, 1)
            with ThreadPoolExecutor(count) as pool:
                parts = [
                    pool.submit(self._run_part, program, prefix, index, count)
                    for index in range(count)
                ]
            for part in parts:
                tally.add(part.result())
        return tally

    def _run_part(self, program, prefix, index, count) -> Tally:
        return run_program(
            f"{program.name}-{index + 1}" if count > 1 else program.name,
            lambda xml: [*prefix, str(program), f"--gtest_output=xml:{xml}"],
            self.timeout,
            self.environment | {"GTEST_TOTAL_SHARDS": str(count), "GTEST_SHARD_INDEX": str(index)},
            self.out,
        )


def run_python(timeout: float, out: pathlib.Path, tier: str) -> Tally:
    command = [sys.executable, "-m", "pytest", "-q", "--timeout=300", "--durations=15"]
    command += ["-m", MARKERS[tier]]
    # --ignore has no effect on a folder that `testpaths` names.
    rest = [f"--ignore-glob={path}*" for path in BESIDE + ALONE]
    # Without cached bytecode, every rank of every test compiles the modules that it imports.
    environment = os.environ | {"PYTHONDONTWRITEBYTECODE": ""}

    def run_part(name: str, paths: list[str]) -> Tally:
        return run_program(
            name, lambda xml: [*command, f"--junitxml={xml}", *paths], timeout, environment, out
        )

    with ThreadPoolExecutor(2) as pool:
        tally, other = pool.map(run_part, ("pytest", "pytest-beside"), (rest, BESIDE))
    tally.add(other)
    tally.add(run_part("pytest-alone", ALONE))
    return tally


def main():
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--preset", default="release")
    parser.add_argument("--only", choices=("cpp", "python"))
    parser.add_argument(
        "--build", action="store_true", help="the C++ tests, beside the Python ones"
    )
    parser.add_argument("--tier", choices=MARKERS, default="all")
    parser.add_argument("--timeout", type=float, default=3600, help="seconds per program")
    arguments = parser.parse_args()
    out = ROOT / "build" / arguments.preset / "test-results" / arguments.tier
    out.mkdir(parents=True, exist_ok=True)
    # What gives way to the Python tests may have to wait for as long as those take.
    timeout = arguments.timeout * (2 if arguments.build else 1)
    programs = Programs(arguments.preset, timeout, out, arguments.tier)
    tally = Tally()

    def beside() -> Tally:
        built = programs.build()
        built.add(programs.run(simulated=True, prefix=tuple(IDLE)))
        return built

    with ThreadPoolExecutor(1) as pool:
        meanwhile = pool.submit(beside) if arguments.build else None
        if arguments.only != "cpp":
            tally.add(run_python(arguments.timeout, out, arguments.tier))
        if meanwhile is not None:
            tally.add(meanwhile.result())
    if arguments.only != "python":
        tally.add(programs.run())
        if not programs.ran:
            print(f"no test programs of {arguments.preset}: build them first", flush=True)
            tally.failed += 1
    for reason in tally.reasons[:20]:
        print(f"FAILED {reason[:500]}")
    print(f"{tally.passed} passed, {tally.failed} failed, {tally.skipped} skipped")
    return 1 if tally.failed or not tally.passed else 0


if __name__ == "__main__":
    sys.exit(main())
