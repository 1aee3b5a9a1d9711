"""What the programs of this folder keep for docs/benchmarks.md, and their way to tools/page.py."""

import json
import pathlib
import sys

sys.path.append(str(pathlib.Path(__file__).resolve().parent.parent / "tools"))

import page  # noqa: E402


def keep(folder: pathlib.Path, facts: dict, place: str, lines: list, **more) -> None:
    """Prints a table and writes bench.json. ``facts``: papilio.bench.environment.collect() before
    the run; ``place``: where the ranks were."""
    print(page.aligned(lines))
    folder.mkdir(parents=True, exist_ok=True)
    content = facts | {"place": place, "table": lines} | more
    (folder / "bench.json").write_text(json.dumps(content))


def processors(facts: dict) -> str:
    host = facts["host"][0]
    return f"{host['cpus']} CPUs {host['cpu']}"
