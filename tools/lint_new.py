"""Runs clang-format and clang-tidy on the C++ lines that are new since a commit, tests included.

    tools/lint_new.py          since the commit in .ci/linted, which a clean run moves to HEAD
    tools/lint_new.py --all    since the tests became subject to these checks

Prints one line per finding; the exit status is 1 if there is any.
"""

import os
import pathlib
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import run_tidy
from run_tidy import ROOT

FIRST_BASE = "74cd54e8"
LAST_CLEAN = ROOT / ".ci" / "linted"
SUFFIXES = (".cpp", ".hpp", ".cu", ".cuh")
Lines = dict[str, set[int]]  # by path, relative to the root


def new_lines(root: pathlib.Path, base: str) -> Lines:
    """The lines that were added or changed since ``base``. A file that was moved has none."""

    def git(*words: str) -> list[str]:
        command = ["git", "-C", str(root), *words, "--", *(f"*{suffix}" for suffix in SUFFIXES)]
        return subprocess.check_output(command, text=True).splitlines()

    lines: Lines = {}
    for line in git("diff", "--unified=0", "--find-renames", "--no-prefix", "--no-color", base):
        if line.startswith("+++ "):
            path = line.removeprefix("+++ ")
        elif (hunk := re.match(r"@@ \S+ \+(\d+)(?:,(\d+))?", line)) and hunk[2] != "0":
            first = int(hunk[1])
            lines.setdefault(path, set()).update(range(first, first + int(hunk[2] or 1)))
    for path in git("ls-files", "--others", "--exclude-standard"):
        lines[path] = set(range(1, len((root / path).read_text().splitlines()) + 1))
    return lines


def has_new_code(path: str, numbers: set[int]) -> bool:
    """Moving a header changes includes and comments elsewhere, which need no clang-tidy run."""
    text = (ROOT / path).read_text().splitlines()
    return any(re.match(r"\s*(?!#include|//)\S", text[number - 1]) for number in numbers)


def is_new(finding: str, lines: Lines) -> bool:
    """A file that clang-tidy could not compile always counts, because it was not checked."""
    place = re.match(r"([^:]+):(\d+): ", finding)
    if place is None or "[clang-diagnostic-error]" in finding:
        return True
    return int(place[2]) in lines.get(place[1], ())


def format_findings(paths: list[str]) -> set[str]:
    command = [str(ROOT / ".venv/bin/clang-format"), "--dry-run", *paths]
    done = subprocess.run(command, cwd=ROOT, input="", capture_output=True, text=True, check=True)
    places = re.findall(r"^(\S+:\d+):\d+: warning: ", done.stderr, re.MULTILINE)
    return {f"{place}: not formatted; run `make format`" for place in places}


def tidy_findings(paths: list[str]) -> set[str]:
    flags: dict[pathlib.Path, list[str]] = {}
    for entry in run_tidy.configure():
        flags.setdefault(pathlib.Path(entry["file"]).resolve(), run_tidy.flags_of(entry))
    # cuda/kernels.cu has no flags, because NVRTC compiles it, so only its format is checked.
    jobs = {ROOT / path: flags[ROOT / path] for path in paths if ROOT / path in flags}
    texts = {source: source.read_text() for source in flags if source.exists()}
    for header in (ROOT / path for path in paths if path.endswith(".hpp")):
        users = [s for s, text in texts.items() if f'{header.parent.name}/{header.name}"' in text]
        beside = users or [source for source in flags if source.parent == header.parent]
        if beside and not any(user in jobs for user in users):
            jobs[header] = [*flags[beside[0]], "-xc++-header"]
    shared = run_tidy.fingerprint_of_headers()
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        return set().union(*pool.map(lambda p: run_tidy.tidy(p, jobs[p], shared, False), jobs))


def record_clean_commit() -> None:
    """Spares later runs the committed lines, so that the time of CI does not grow with history."""
    if os.environ.get("CI") or new_lines(ROOT, "HEAD"):
        return
    LAST_CLEAN.write_bytes(subprocess.check_output(["git", "-C", str(ROOT), "rev-parse", "HEAD"]))
    print("lint: commit .ci/linted, so that CI does not check these lines again", file=sys.stderr)


def main() -> int:
    base = FIRST_BASE if "--all" in sys.argv else LAST_CLEAN.read_text().strip()
    try:
        lines = new_lines(ROOT, base)
    except subprocess.CalledProcessError:
        print(
            f"lint: this copy lacks commit {base}, so clang-tidy does NOT run and only the format "
            "is checked; use a full clone (git fetch --unshallow)",
            file=sys.stderr,
        )
        files = (p for name in ("csrc", "cuda", "tests", "bench") for p in (ROOT / name).rglob("*"))
        findings = format_findings([str(path) for path in files if path.suffix in SUFFIXES])
    else:
        print(f"lint: checking {len(lines)} C++ files with new lines", file=sys.stderr)
        code = [path for path, numbers in lines.items() if has_new_code(path, numbers)]
        found = format_findings(list(lines)) | (tidy_findings(code) if code else set())
        findings = {finding for finding in found if is_new(finding, lines)}
        if lines and not findings:
            record_clean_commit()
    for finding in sorted(findings):
        print(finding)
    return 1 if findings else 0


if __name__ == "__main__":
    sys.exit(main())
