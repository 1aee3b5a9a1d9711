"""bench/: what docs/benchmarks.md is made of."""

import json
import os
import pathlib
import subprocess
import sys

import pytest
from cluster import SOAK
from test_bench import bench

from papilio.bench import cli, environment, hosts, mpi

REPOSITORY = pathlib.Path(__file__).resolve().parent.parent.parent
sys.path.insert(0, str(REPOSITORY / "bench"))

import ddp  # noqa: E402
import document  # noqa: E402
import readme  # noqa: E402
import runs  # noqa: E402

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


@pytest.mark.nightly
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


@pytest.mark.nightly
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


@pytest.mark.nightly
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
    assert all(text in PAGE for text in (*document._PARTS.values(), document._WEAKNESSES))
    titles = [line[4:] for line in PAGE.splitlines() if line.startswith("### ")]
    assert titles == list(dict.fromkeys(run.title for run in runs.RUNS))


@pytest.mark.parametrize("name", ["goodput", "threads"])
def test_one_section_is_replaced_as_if_the_whole_page_were_written(name: str) -> None:
    facts = environment.collect() | {"place": "here"}
    old = {run: facts | {"table": [["old"]]} for run in runs.named(["goodput", "state", "threads"])}
    new = {run: facts | {"table": [["new"]]} for run in runs.named([name])}
    replaced = document.with_sections(document.page([*old.items()]), [*new.items()])
    assert replaced == document.page([*(old | new).items()])


def test_a_missing_mpi_is_named(tmp_path):
    with pytest.raises(ValueError, match="there is no mpich in .* run tools/peers.sh"):
        mpi.folder("mpich", str(tmp_path))


def test_how_busy_compute_keeps_the_processors():
    other = ("papilio", "step", 9.0, 10.0, 0.1)
    calls = [[("compute", "compute", begin, 5.0, 3.0), other] for begin in (1.0, 2.0)]
    assert ddp.busy(calls, 2) == 0.75


def test_long_times_have_no_exponent():
    assert document.microseconds(-29930.4) == "-29930"
