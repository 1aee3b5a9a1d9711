"""Runs the pinned clang-tidy over csrc and cuda, one line per finding; exit status 1 for any.

    tools/run_tidy.py [--all] [module ...]

A file that was clean is not looked at again until it, a header of ours, its compile flags or
.clang-tidy changes (--all: look at everything). All checkouts of a user share that record, in
~/.cache/papilio-tidy. Configures build/lint, builds nothing.
"""

import argparse
import concurrent.futures
import contextlib
import functools
import hashlib
import json
import os
import pathlib
import re
import shlex
import subprocess
import sys

ROOT = pathlib.Path(__file__).resolve().parent.parent
BUILD = ROOT / "build" / "lint"
CLEAN = pathlib.Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache").expanduser() / "papilio-tidy"
TIDY = ROOT / ".venv" / "bin" / "clang-tidy"
# What g++ knows and clang does not, and the precompiled header that g++ would have made.
GCC_ONLY = {"-Winvalid-pch", "-Werror"}
FINDING = re.compile(r"^(?P<file>/[^:]+):(?P<line>\d+):\d+: (?:warning|error): (?P<text>.*)$")


def configure() -> list:
    """The compile commands of build/lint, after configuring it."""
    command = ["cmake", "-S", str(ROOT), "-B", str(BUILD), "-G", "Ninja", "-DPAPILIO_TESTS=ON"]
    command += ["-DPAPILIO_UNITY=OFF"]  # a command for each file, for clang
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode != 0:
        sys.exit(f"lint: cmake failed:\n{done.stdout[-2000:]}{done.stderr[-2000:]}")
    return json.loads((BUILD / "compile_commands.json").read_text())


@functools.cache
def library_flag(compiler: str) -> str:
    """Selects the C++ library of that GCC. Clang would take the system's, which may be older."""
    libgcc = subprocess.check_output([compiler, "-print-libgcc-file-name"], text=True)
    return f"--gcc-install-dir={pathlib.Path(libgcc.strip()).resolve().parent}"


def flags_of(entry) -> list:
    """Compiler arguments for clang, without output, input and g++ specials."""
    words = shlex.split(entry["command"])
    compiler = next(i for i, word in enumerate(words) if re.search(r"[cg]\+\+(-\d+)?$", word))
    flags = [library_flag(words[compiler])]
    skip = False
    for word in words[compiler + 1 :]:
        if skip:
            skip = False
        elif word in ("-o", "-c", "-include"):
            skip = True
        elif word not in GCC_ONLY and not word.startswith("--param"):
            flags.append(word)
    return flags


def fingerprint_of_headers() -> bytes:
    digest = hashlib.sha256((ROOT / ".clang-tidy").read_bytes())
    for lock in sorted(ROOT.glob("requirements/torch*.lock")):
        digest.update(lock.read_bytes())
    for header in sorted(
        h for f in ("csrc", "cuda", "tests", "bench") for h in (ROOT / f).rglob("*.hpp")
    ):
        digest.update(header.read_bytes())
    return digest.digest()


def tidy(path: pathlib.Path, flags: list, shared: bytes, again: bool) -> set:
    """Findings of one file as printable lines."""
    command = repr([str(path), *flags]).replace(str(ROOT), "")
    clean = CLEAN / hashlib.sha256(shared + path.read_bytes() + command.encode()).hexdigest()
    if clean.exists() and not again:
        return set()
    done = subprocess.run(
        [str(TIDY), "--quiet", str(path), "--", *flags], capture_output=True, text=True, cwd=ROOT
    )
    findings = set()
    for line in done.stdout.splitlines():
        if match := FINDING.match(line):
            file = os.path.relpath(os.path.realpath(match["file"]), ROOT)
            findings.add(f"{file}:{match['line']}: {match['text']}")
    if done.returncode != 0 and not findings:
        findings.add(f"{path.relative_to(ROOT)}: clang-tidy failed: {done.stderr.strip()[-500:]}")
    if not findings:
        with contextlib.suppress(OSError):  # the home folder may be read-only
            CLEAN.mkdir(parents=True, exist_ok=True)
            clean.touch()
    return findings


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--all", action="store_true", help="forget which files were clean")
    parser.add_argument("modules", nargs="*", help="folders of csrc, or cuda (default: all)")
    options = parser.parse_args()
    jobs = {}
    for entry in configure():
        path = pathlib.Path(os.path.realpath(entry["file"]))
        if path.is_relative_to(ROOT / "csrc"):
            module = path.relative_to(ROOT).parts[1]
        elif path.is_relative_to(ROOT / "cuda"):
            module = "cuda"
        else:
            continue
        if not options.modules or module in options.modules:
            jobs.setdefault(path, flags_of(entry))
    if not jobs:
        sys.exit("lint: no files to look at")
    shared = fingerprint_of_headers()
    # The files that include torch take longest: first.
    order = sorted(jobs, key=lambda path: ("process_group" not in path.parts, path))
    findings = set()
    with concurrent.futures.ThreadPoolExecutor(os.cpu_count()) as pool:
        for found in pool.map(lambda p: tidy(p, jobs[p], shared, options.all), order):
            findings |= found
    print("\n".join(sorted(findings)), end="\n" if findings else "")
    return 1 if findings else 0


if __name__ == "__main__":
    sys.exit(main())
