"""bench/: what docs/benchmarks.md is made of."""

import json
import os
import pathlib
import subprocess
import sys

import pytest
from cluster import SOAK
from test_bench import bench

from papilio.bench import cli, hosts

REPOSITORY = pathlib.Path(__file__).resolve().parent.parent.parent
sys.path.insert(0, str(REPOSITORY / "bench"))

import ddp  # noqa: E402
import document  # noqa: E402
import latency  # noqa: E402
import native  # noqa: E402
import readme  # noqa: E402
import runs  # noqa: E402
import targets  # noqa: E402

PAGE = (REPOSITORY / "docs/benchmarks.md").read_text()


def of_bench() -> list:
    return [run for run in runs.RUNS if run.program == "-m papilio.bench"]


@pytest.mark.parametrize("run", of_bench(), ids=lambda run: run.name)
def test_every_run_can_be_asked_for(run):
    options = cli.parse(run.arguments.split())
    assert options.backends[0] == "papilio"
    assert len(options.backends) >= 2, "nothing stands beside it"


def test_names_are_unique():
    names = [run.name for run in runs.RUNS]
    assert len(set(names)) == len(names)


def rows_of(page: str) -> list:
    """Cells of the lines of tables, without heads and rules."""
    lines = [line for line in page.splitlines() if line.startswith("| ")]
    cells = [line.strip("| ").split(" | ") for line in lines]
    rules = [number for number, row in enumerate(cells) if row[0].startswith("---")]
    return [row for number, row in enumerate(cells) if not {number, number + 1} & set(rules)]


def measured(folder, arguments: str):
    done = bench(*arguments.split(), "--output-dir", str(folder))
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads((folder / "bench.json").read_text())


def test_the_page_holds_what_was_measured(tmp_path):
    run = runs.Run(
        "tiny", "A tiny run", "--interleave papilio,gloo,fake --ranks 2 -b 1K -e 4K -f 4 -n 120"
    )
    content = measured(tmp_path, run.arguments)
    page = document.page([(run, content)])
    assert f"## A tiny run\n\n`python -m papilio.bench {run.arguments}`\n" in page
    assert content["host"][0]["cpu"] in page
    assert content["git"]["commit"][:12] in page
    rows = rows_of(page)
    assert [row[0] for row in rows] == ["1 KiB", "4 KiB"]
    shared = document.page([(run, content)] * 2)
    beside = {(item["other"], item["size"]): item for item in content["comparisons"]}
    for row, size in zip(rows, (1 << 10, 4 << 10), strict=True):
        item, idle = beside["gloo", size], beside["fake", size]
        assert f"| {row[0]} | {item['ratio']:.2f} ({row[1]}) |" in shared
        assert float(row[1]) == pytest.approx(item["p50"], rel=1e-3)
        assert float(row[3]) == pytest.approx(item["other_p50"], rel=1e-3)
        assert float(row[5].split()[0]) == pytest.approx(item["ratio"], abs=1e-3)
        assert 0 < float(row[6]) == pytest.approx(idle["other_p50"], rel=1e-3)
        assert idle["other_p50"] < item["p50"], "torch alone takes longer than with papilio"
    assert "0 wrong elements in 4 checked calls" in page


def test_faults_have_a_table_of_their_own(tmp_path):
    run = runs.Run(
        "dead",
        "A rank is killed",
        "--interleave papilio,gloo --ranks 3 -b 4K -e 4K -n 60 --fault crash@2:20",
        "timeline",
    )
    content = measured(tmp_path, run.arguments)
    page = document.page([(run, content)])
    mine, gloo = rows_of(page)
    found = content["results"][0]["faulted"]
    assert mine[0] == "papilio" and gloo[0] == "gloo"
    returned = found["ok"] + found["degraded"]
    assert mine[1] == f"{returned}, {found['degraded']} without a rank"
    assert found["degraded"] > 0 and mine[2] == "0"
    assert int(gloo[2]) > 0
    assert "![A rank is killed](img/benchmarks-dead.png)" in page
    assert os.path.exists(tmp_path / "timeline.png")


@pytest.mark.parametrize("rate", [None] if hosts.unavailable() else ["100mbit"] + [None] * SOAK)
def test_a_training_step_and_its_parts(rate, tmp_path):
    link = f" --link {rate}" if rate else ""
    run = runs.Run("ddp", "Steps", f"--only demo --ranks 2 --steps 3{link}", "ddp", "bench/ddp.py")
    done = subprocess.run(
        run.call(sys.executable, tmp_path), cwd=REPOSITORY, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr
    content = json.loads((tmp_path / "bench.json").read_text())
    (item,) = content["models"]
    for name in ("papilio", "gloo"):
        part = item[name]
        assert 0 <= part["hidden"] <= 1 and part["step_ms"] > 0.5 * item["compute_ms"]
        # Two ranks: the link carries each gradient once each way, but for a burst of 256 KiB.
        if rate:
            assert part["communication_ms"] > (item["parameters"] * 4 - (1 << 19)) / 12.5e6 * 1e3
    page = document.page([(run, content)])
    assert f"`python bench/ddp.py --only demo --ranks 2 --steps 3{link}`" in page
    assert [row[1] for row in rows_of(page)] == ["papilio", "gloo"]
    assert (tmp_path / "ddp.png").exists()


def test_time_counts_from_the_last_rank_that_comes():
    calls = [[("papilio", "step", 1.0, 5.0)], [("papilio", "step", 2.0, 4.5)]]
    assert ddp.times(calls) == {("papilio", "step"): [3.0]}


def committed_rows(name: str) -> list:
    (run,) = (run for run in runs.RUNS if run.name == name)
    return rows_of(PAGE.split(f"`{run.command}`\n")[1].split("\n#")[0])


def test_the_readme_has_the_figures_of_the_page() -> None:
    results: dict = {}
    for name in ("ddp", "ddp-hosts", "ddp-link"):
        models: dict = {}
        for model, backend, step, *_ in committed_rows(name):
            entry = models.setdefault(model, {"parameters": float(model.split()[1]) * 1e6})
            entry[backend] = {"step_ms": float(step.split()[0])}
        results[name] = {"models": list(models.values())}
    for name in ("killed", "frozen"):
        cells = [row[-1].split()[0] for row in committed_rows(name)]
        seconds = [None if cell == "never" else float(cell) / 1e3 for cell in cells]
        results[name] = {"results": [{"faulted": {"recovered": s}} for s in seconds]}
    whole = (REPOSITORY / "README.md").read_text()
    assert [whole.count(mark) for mark in readme.FIGURES] == [1, 1]
    assert readme.figures(results) in whole


def test_the_page_has_the_text_and_the_order_of_its_generator() -> None:
    assert all(text in PAGE for text in (*document._PARTS.values(), document._TARGETS))
    titles = [line[4:] for line in PAGE.splitlines() if line.startswith("### ")]
    assert titles == list(dict.fromkeys(run.title for run in runs.RUNS))


def test_a_target_is_judged_by_the_worst_size_and_the_better_mpi():
    times = {"papilio": 12, "gloo": 30, "mpich": 40, "openmpi": 24, "strict": 24, "fake": 1}
    times |= {"bare": 6, "bare_strict": 9, "bare_tcp": 3}
    results = {}
    for run in of_bench():
        sizes = cli.parse(run.arguments.split()).sizes
        rows = [{"backend": name, "stats": {"p50": took}} for name, took in times.items()]
        results[run.name] = {"results": [row | {"size": size} for row in rows for size in sizes]}
    del results["host-bytes"]
    mpis = {"mpich": [40, 10, 40], "openmpi": [24, 30, 12]}
    results["latency"] = {
        "rows": [
            latency.row(ranks, size, {"papilio": [24 * by, 30 * by, 99]} | mpis)
            for ranks in (2, 4)
            for size, by in ((8, 1), (4096, 2))
        ]
    }
    step = {"busy": 0.98, "compute_ms": 1000, "papilio": {"hidden": 0.1, "communication_ms": 100}}
    results["ddp"] = {"models": [{"parameters": 4} | step, {"parameters": 1}]}
    said = {"; ".join(line) for line in targets.table(results)}
    assert said >= {
        "8 B to 4 KiB without torch, 2 ranks / the better MPI; 1.00 to 2.00; 1.5; -; "
        "missed at 1 of 2 sizes",
        "up to 4 KiB through torch, 2 ranks; 12.00 us; 20 us; 6.00 us; met",
        "64 KiB to 16 MiB, 8 ranks / the better MPI; 0.50; 0.9; 0.25; met",
        "64 MiB, 4 ranks / the better MPI; 0.50; 0.45; 0.25; missed",
        "4 to 64 MiB over TCP, 2 ranks / Gloo; 0.40; 0.8; 0.10; met",
        "all-gather of 4 MiB / Gloo; 0.40; 0.45; -; met",
        "broadcast of 4 MiB / Gloo; 0.40; 0.45; 0.30; met",
        "strict all-reduce / tolerant one; 2.00; 1.1; 1.50; missed, by the baseline too",
        "DDP, 100 M parameters: communication not hidden / total; 0.90; 0.5; 0.80; "
        "missed, by the baseline too",
    }
    narrow = targets.Target("by a hair", [0.4496, 0.4504], 0.45)
    assert narrow.line()[1:] == ["0.45 to 0.4504", "0.45", "-", "missed at 1 of 2 sizes"]


@pytest.mark.parametrize("collective", ["all_reduce", "broadcast", "all_to_all"])
def test_the_yardsticks_are_exact(tmp_path, monkeypatch, collective):
    """Three ranks, so that stripes leave a rest."""
    monkeypatch.chdir(REPOSITORY)
    arguments = "--import bench.bare_backends --interleave bare,bare_strict,bare_tcp --ranks 3 "
    arguments += f"--collective {collective} "
    content = measured(tmp_path, arguments + "-b 1K -e 1M -f 1024 -w 2 --max-iters 32")
    assert (content["summary"]["verified"], content["summary"]["wrong"]) == (6, 0)
    assert {row["stats"]["samples"] for row in content["results"]} <= {31, 32}


def test_latency_says_which_mpi_is_missing(tmp_path):
    with pytest.raises(ValueError, match="there is no mpich in .* make bench-peers"):
        latency.of_mpi("mpich", str(tmp_path), 2)


def test_how_busy_compute_keeps_the_processors():
    other = ("papilio", "step", 9.0, 10.0, 0.1)
    calls = [[("compute", "compute", begin, 5.0, 3.0), other] for begin in (1.0, 2.0)]
    assert ddp.busy(calls, 2) == 0.75


def test_what_google_benchmark_says_becomes_rows():
    cost = {"with_us": 97.7, "without_us": 87.5, "cost_us": 10.2, "cost_percent": 11.66}
    (row,) = native.costs([{"name": "checksums/ranks:4/bytes:4096/manual_time"} | cost])[1:]
    assert row == ["4", "4 KiB", "97.7", "87.5", "10.2", "11.7%"]
    assert document.microseconds(-29930.4) == "-29930"
