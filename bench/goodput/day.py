"""Measures the goodput of several systems in one scripted day of faults. Needs root.

Each system's result, records and output stay in a subfolder of --output-dir. The table and
goodput.png show all results there that have the same settings. The exit status is 1 if a system has
not recovered, a fault has not fired, or a final model is wrong.
"""

import argparse
import contextlib
import json
import os
import pathlib
import shutil
import sys
from collections.abc import Collection

import torch

ROOT = pathlib.Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT))

from bench import tables  # noqa: E402
from bench.goodput import accounts, checkpoints, replay, report  # noqa: E402
from bench.goodput.cluster import Cluster  # noqa: E402
from bench.goodput.plan import RANKS, Invalid, Settings  # noqa: E402
from bench.goodput.systems import REPLICATED, SHARDED, SYSTEMS, TORCHFT  # noqa: E402
from papilio.bench import environment, hosts  # noqa: E402

_FLAGS = {
    "width": "of the model's layers; 64 gives a tiny model",
    "day": "its length in seconds",
    "wait": "seconds for which each step waits",
    "imports": "seconds for which each new process waits",
    "timeout": "seconds after which every system gives up on a rank or a host",
}


def measure(name: str, settings: Settings, folder: pathlib.Path) -> None:
    facts = environment.collect()
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    os.chdir(folder)
    try:
        with contextlib.closing(Cluster(SYSTEMS[name], settings)) as cluster:
            faults = cluster.run_day()
    finally:
        shutil.rmtree(checkpoints.FOLDER, ignore_errors=True)
        os.chdir(ROOT)
    result = accounts.summarize(cluster.records, faults)
    if name == "attach":  # Its own account begins anew after the preemption.
        reported, measured = accounts.compare_report(cluster.records, until=faults[-1]["at"])
        print(f"  goodput until then: {measured:.1%}; papilio.stats() reported {reported:.1%}")
    steps = [update["batches"] for update in accounts.history(cluster.records)]
    error = replay.check(torch.load(folder / "final.pt").values(), steps, settings.width)
    (folder / "final.pt").unlink()
    result |= {"error": error, "settings": settings._asdict(), "facts": facts}
    (folder / "result.json").write_text(json.dumps(result))


def show(settings: Settings, folder: pathlib.Path, names: Collection[str]) -> None:
    paths = {name: folder / name / "result.json" for name in names}
    stored = {name: json.loads(path.read_text()) for name, path in paths.items() if path.exists()}
    results = {name: day for name, day in stored.items() if day["settings"] == settings._asdict()}
    (folder / "bench.json").unlink(missing_ok=True)
    if not results:
        return
    if len(results) == len(names) and settings == Settings():  # as the page describes it
        versions = [path.stem.replace("-", " ") for path in TORCHFT.glob("torchft-*.dist-info")]
        versions = versions if "torchft" in names else []
        facts = next(iter(results.values()))["facts"]
        place = ", ".join([f"{RANKS} ranks on {tables.processors(facts)}", *versions])
        tables.keep(folder, facts, place, report.table(results))
    else:
        print(tables.page.aligned(report.table(results)))
    report.plot(results).savefig(folder / "goodput.png", dpi=100)
    print(f"wrote {folder / 'goodput.png'}")


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="*", choices=SYSTEMS)
    parser.add_argument("--sharded", action="store_true", help="train one model with FSDP2")
    for name, default in Settings()._asdict().items():
        text = f"{_FLAGS[name]} ({default:g})"
        parser.add_argument(f"--{name}", type=type(default), default=default, help=text)
    parser.add_argument("--output-dir", type=pathlib.Path)
    options = parser.parse_args()
    options.sharded |= bool(SHARDED.keys() & (options.only or ()))
    options.systems = SHARDED if options.sharded else REPLICATED
    if options.only is None:
        options.only = list(options.systems)
    if not options.systems.keys() >= set(options.only):
        parser.error(f"a sharded day has the systems {', '.join(SHARDED)}")
    default = ROOT / "build/benchmarks" / ("sharded" if options.sharded else "goodput")
    options.output_dir = options.output_dir or default
    if min(options.width, options.day, options.wait) <= 0 or options.imports < 0:
        parser.error("--width, --day and --wait must be positive, and --imports at least 0")
    if options.timeout < 2 * options.wait:
        parser.error("--timeout must be at least twice --wait")
    if options.only and (why := hosts.unavailable()):
        parser.error(why)
    if "torchft" in options.only and not TORCHFT.exists():
        parser.error(f"there is no {TORCHFT}; tools/peers.sh installs it")
    return options


def main() -> int:
    options = parse()
    settings = Settings(*(getattr(options, name) for name in Settings._fields))
    folder = options.output_dir.resolve()
    status = 0
    for name in options.only:
        print(f"{SYSTEMS[name].title}, {settings.parameters / 1e6:.1f} M parameters", flush=True)
        try:
            measure(name, settings, folder / name)
        except (Invalid, OSError) as error:
            print(f"goodput: {error}; see {folder / name / 'output.txt'}", file=sys.stderr)
            status = 1
    show(settings, folder, options.systems)
    return status


if __name__ == "__main__":
    sys.exit(main())
