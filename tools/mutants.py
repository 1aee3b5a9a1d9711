#!/usr/bin/env python3
"""Would a test notice if a rule of the fault protocol did not hold?

    tools/mutants.py [RULE ...] [--jobs 2] [--runs 50000]

Switches off each rule that csrc/fault marks with PAPILIO_MUTANT, one at a time, and
runs the tests of the protocol and of the simulator (build/release/mutated) until one fails; if none
does, random jobs. Prints what noticed it. Exit status 1: nothing noticed one. The test that noticed
a rule last time is run first.
"""

import argparse
import json
import os
import pathlib
import re
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

ROOT = pathlib.Path(__file__).resolve().parent.parent
BUILD = ROOT / "build/release"
JOBS = "SlowRandom.All*WhoeverFails"
SLOW = "*.HoldTheInvariants:*.OnSharedHostsToo:SlowStrictDeath.*"
QUICK = f"-{JOBS}:{SLOW}"
LAST = BUILD / "noticed_by.json"
# Some rules are there so that something ends. In seconds of the processor, which no load changes.
LIMIT = 900


def rules() -> list:
    files = (ROOT / "csrc/fault").rglob("*.[ch]pp")
    text = "".join(path.read_text() for path in files if path.stem != "mutant")
    return sorted(set(re.findall(r"PAPILIO_MUTANT\((\w+)\)", text)))


def output(command: list, **environment: str) -> str:
    ended = subprocess.run(
        ["prlimit", "--core=0", f"--cpu={LIMIT}:{LIMIT + 1}", *command],
        env=os.environ | environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )
    if ended.returncode == -signal.SIGXCPU:
        return f"[  FAILED  ] it did not end within {LIMIT} s"
    crashed = "\n[  FAILED  ] it crashed" if ended.returncode < 0 else ""
    return ended.stdout.decode(errors="replace") + crashed


def failing(tests: str, rule: str = "", runs: int = 1000) -> str:
    """The first of these tests that fails, without that rule."""
    said = output(
        [BUILD / "mutated", "--gtest_brief=1", "--gtest_fail_fast", f"--gtest_filter={tests}"],
        PAPILIO_MUTANT=rule,
        PAPILIO_PROTOCOL_JOBS=str(runs),
    )
    failed = re.search(r"\[  FAILED  \] ([^,(]+)", said)
    return failed[1].strip() if failed else ""


def noticed_by(rule: str, runs: int, last: str | None) -> str:
    """The test or the job that fails without the rule; empty if there is none."""
    return (
        (last and failing(last, rule))
        or failing(QUICK, rule)
        or failing(JOBS, rule)
        or failing(SLOW, rule)
        or failing(JOBS, rule, runs)
    )


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.split("\n\n")[0])
    parser.add_argument("rules", nargs="*", metavar="RULE", help="default: all")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="at the same time")
    parser.add_argument("--runs", type=int, default=50000, help="most random jobs per rule")
    args = parser.parse_args()
    known = rules()
    if unknown := set(args.rules) - set(known):
        parser.error(f"no such rule: {', '.join(sorted(unknown))}; there are {', '.join(known)}")
    with ThreadPoolExecutor(args.jobs) as pool:
        if failed := [test for test in pool.map(failing, (SLOW, JOBS, QUICK)) if test]:
            print(f"fails with all rules on: {', '.join(failed)}", file=sys.stderr)
            return 1
    chosen = args.rules or known
    survivors = 0
    last = json.loads(LAST.read_text()) if LAST.exists() else {}
    with ThreadPoolExecutor(args.jobs) as pool:
        found = pool.map(lambda rule: noticed_by(rule, args.runs, last.get(rule)), chosen)
        for rule, by in zip(chosen, found, strict=True):
            print(f"{rule:<30} {by or 'NOT NOTICED'}", flush=True)
            survivors += not by
            last[rule] = by
            LAST.write_text(json.dumps(last, indent=1))
    print(f"{len(chosen)} rules, {survivors} that nothing notices")
    return survivors > 0


if __name__ == "__main__":
    sys.exit(main())
