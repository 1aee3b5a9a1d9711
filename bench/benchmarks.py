"""Measures what docs/benchmarks.md shows, and writes that page and the figures of README.md.

    bench/benchmarks.py [--only NAME ...] [--missing] [--no-page | --document-only]

Each run leaves its files in build/benchmarks/NAME, or in NAME.partial if it fails. The page is
written once every run has a result; with --only, just those runs' sections are replaced until then.
Exit status 1: a run failed, or the page lacks a result.
"""

import argparse
import json
import multiprocessing
import os
import pathlib
import runpy
import shutil
import signal
import sys
import time

import document
import readme
import runs
from tables import page

ROOT = pathlib.Path(__file__).resolve().parent.parent
RESULTS = ROOT / "build" / "benchmarks"
DOCS = ROOT / "docs"
LIMIT = 1500  # seconds for one run


def _execute(arguments: list[str]) -> None:
    """Does what ``python ARGUMENTS`` does in the root of the repository."""
    os.chdir(ROOT)
    sys.path.append(str(ROOT))
    if arguments[0] == "-m":
        sys.argv = arguments[1:]
        runpy.run_module(arguments[1], run_name="__main__")
    else:
        sys.argv = arguments
        runpy.run_path(arguments[0], run_name="__main__")


def measure(run) -> bool:
    print(f"{run.name}: {run.command}", flush=True)
    begin = time.monotonic()
    partial = RESULTS / f"{run.name}.partial"
    shutil.rmtree(partial, ignore_errors=True)
    # A fork saves the import of torch, which takes longer than many of the runs.
    arguments = run.call(sys.executable, partial)[1:]
    process = multiprocessing.get_context("fork").Process(target=_execute, args=(arguments,))
    process.start()
    process.join(LIMIT)
    if process.is_alive():
        os.kill(process.pid, signal.SIGINT)  # This lets it stop its ranks.
        process.join(60)
        process.kill()
        process.join()
    seconds = time.monotonic() - begin
    print(f"{run.name}: exit status {process.exitcode} after {seconds:.0f} s\n", flush=True)
    if process.exitcode == 0:
        shutil.rmtree(RESULTS / run.name, ignore_errors=True)
        partial.rename(RESULTS / run.name)
    return process.exitcode == 0


def stored() -> dict[str, dict]:
    """The last successful result of each run that has one."""
    paths = {run.name: RESULTS / run.name / "bench.json" for run in runs.RUNS}
    return {name: json.loads(path.read_text()) for name, path in paths.items() if path.exists()}


def runs_to_write(names: list[str], results: dict[str, dict]) -> list[runs.Run]:
    """All runs if they have results, or else those that share a table with the named ones."""
    if len(results) == len(runs.RUNS):
        return runs.RUNS
    if set(names) & set(readme.RUNS):
        names = [*names, *readme.RUNS]
    titles = {run.title for run in runs.named(names)}
    return [run for run in runs.RUNS if run.title in titles]


def write_pages(chosen: list[runs.Run], results: dict[str, dict]) -> None:
    found = [(run, results[run.name]) for run in chosen]
    path = DOCS / "benchmarks.md"
    if chosen == runs.RUNS:
        path.write_text(document.page(found))
    else:
        path.write_text(document.with_sections(path.read_text(), found))
    if any(run.name in readme.RUNS for run in chosen):
        page.put(ROOT / "README.md", *readme.FIGURES, readme.figures(results))
    for run in chosen:
        if run.plot:
            source = RESULTS / run.name / f"{run.plot}.png"
            shutil.copyfile(source, DOCS / "img" / document.image_name(run))


def main() -> int:
    names = [run.name for run in runs.RUNS]
    parser = argparse.ArgumentParser(description="Measures and writes docs/benchmarks.md.")
    choices = [*names, *runs.GROUPS]
    parser.add_argument(
        "--only", nargs="+", choices=choices, default=names, metavar="NAME", help="%(choices)s"
    )
    parser.add_argument("--missing", action="store_true", help="skip the runs that have a result")
    less = parser.add_mutually_exclusive_group()
    less.add_argument("--no-page", action="store_true", help="measure only")
    less.add_argument("--document-only", action="store_true", help="measure nothing")
    options = parser.parse_args()
    wanted = [] if options.document_only else runs.named(options.only)
    # The short recovery runs need an idle machine, and 32 ranks leave a high load behind.
    wanted.sort(key=lambda run: {"killed": -1, "frozen": -1, "scale": 1}.get(run.name, 0))
    skipped = set(stored()) if options.missing else set()
    failed = [run.name for run in wanted if run.name not in skipped and not measure(run)]
    results = stored()
    if failed:
        print(f"benchmarks: repeat the failed runs: --only {' '.join(failed)}", file=sys.stderr)
        return 1
    if options.no_page:
        return 0
    chosen = runs_to_write(options.only, results)
    if missing := [run.name for run in chosen if run.name not in results]:
        print(f"benchmarks: the page lacks {', '.join(missing)}; use --missing", file=sys.stderr)
        return 1
    write_pages(chosen, results)
    print(f"wrote {DOCS / 'benchmarks.md'}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
