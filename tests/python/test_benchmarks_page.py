"""bench/: what docs/benchmarks.md is made of."""

import json
import os
import pathlib
import subprocess
import sys
from collections import Counter

import pytest
from test_bench import bench

from papilio.bench import cli, hosts

REPOSITORY = pathlib.Path(__file__).resolve().parent.parent.parent
sys.path.insert(0, str(REPOSITORY / "bench"))

import breakdown  # noqa: E402
import ddp  # noqa: E402
import document  # noqa: E402
import native  # noqa: E402
import readme  # noqa: E402
import runs  # noqa: E402
import targets  # noqa: E402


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
    beside = {(item["other"], item["size"]): item for item in content["comparisons"]}
    for row, size in zip(rows, (1 << 10, 4 << 10), strict=True):
        item, idle = beside["gloo", size], beside["fake", size]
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


@pytest.mark.parametrize("rate", [None] if hosts.unavailable() else [None, "100mbit"])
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


def test_the_figures_of_the_readme():
    sizes = [4 * readme.KIB, readme.MIB, 64 * readme.MIB]

    def fault(ok, degraded, recovered, longest):
        found = {"ok": ok, "degraded": degraded, "recovered": recovered}
        return {"faulted": found, "stats": {"max": longest}}

    text = readme.figures(
        {
            "sizes": {
                "comparisons": [
                    {"other": other, "size": size, "p50": 476.0, "other_p50": 12345.0}
                    for other in ("gloo", "fake")
                    for size in sizes
                ]
            },
            "killed": {"results": [fault(150, 250, 0.0191, 0.0), fault(150, 0, None, 0.0)]},
            "frozen": {"results": [fault(1, 1, 0.2, 202802.0), fault(1, 0, None, 1004991.0)]},
        }
    )
    assert rows_of(text) == [
        ["4 KiB", "0.48 ms", "12 ms"],
        ["1 MiB", "0.48 ms", "12 ms"],
        ["64 MiB", "0.48 ms", "12 ms"],
        [
            "1 MiB, a rank is killed",
            "all 400 calls return, old pace after 19 ms",
            "150 calls return, then all fail",
        ],
        [
            "1 MiB, a rank stops for 1 s, `patience=0.2`",
            "longest call 203 ms",
            "longest call 1005 ms",
        ],
    ]
    whole = (REPOSITORY / "README.md").read_text()
    assert [whole.count(mark) for mark in readme.FIGURES] == [1, 1]
    assert text.splitlines()[0] in whole


def test_a_target_is_judged_by_the_worst_size_and_the_better_mpi():
    ratios = {"gloo": 0.4, "mpich": 0.3, "openmpi": 0.5, "strict": 0.5, "fake": 9.0}
    results = {}
    for run in of_bench():
        options = cli.parse(run.arguments.split())
        results[run.name] = {
            "config": {"backends": options.backends},
            "comparisons": [
                {"other": name, "size": size, "ratio": ratio, "p50": 12.0, "other_p50": 12 / ratio}
                for name, ratio in ratios.items()
                for size in options.sizes
            ],
        }
    rows = [{"ranks": n, "bytes": size, "p50_us": 12.0 * n} for n in (2, 4) for size in (8, 4096)]
    rows[1]["p50_us"] = 48.0
    results["native"] = {"rows": rows}
    results["ddp"] = {"models": [{"parameters": n, "papilio": {"hidden": 1 / n}} for n in (4, 1)]}
    said = {case: (value, verdict) for case, value, _, verdict in targets.table(results)}
    assert said["8 B to 4 KiB without torch, 2 ranks / the better MPI"] == (
        "1.00 to 2.00",
        "missed",
    )
    assert said["up to 4 KiB through torch, 2 ranks"] == ("12.00 us", "met")
    assert said["64 KiB to 16 MiB, 8 ranks / the better MPI"] == ("0.50", "met")
    assert said["64 MiB, 4 ranks / the better MPI"] == ("0.50", "missed")
    assert said["broadcast of 4 MiB / Gloo"] == ("0.40", "met")
    assert said["strict all-reduce / tolerant one"] == ("2.00", "missed")
    assert said["DDP, 100 M parameters: communication not hidden / all of it"] == ("0.75", "missed")


def test_what_google_benchmark_says_becomes_rows():
    large = {"p50_us": 75102.4, "p99_us": 98025.6, "of_limit": 0.6417}
    small = {"p50_us": 27.153, "p99_us": 58.671}
    names = [
        "allreduce/auto/ranks:2/bytes:8/manual_time",
        "allreduce/auto/ranks:4/bytes:67108864/m",
    ]
    results = [{"name": name} | one for name, one in zip(names, (small, large), strict=True)]
    assert native.times(results)[1:] == [
        ["2", "8 B", "27.15", "58.67", "-"],
        ["4", "64 MiB", "75102", "98026", "64%"],
    ]
    cost = {"with_us": 97.7, "without_us": 87.5, "cost_us": 10.2, "cost_percent": 11.66}
    (row,) = native.costs([{"name": "checksums/ranks:4/bytes:4096/manual_time"} | cost])[1:]
    assert row == ["4", "4 KiB", "97.7", "87.5", "10.2", "11.7%"]


def test_samples_count_only_within_rounds():
    text = """
 10.000000100:      56501a4276d6 papilio::fault::Machine::prune (/build/papilio_perf)
 10.000000300:  ffffffff823040c6 do_syscall_64 ([kernel.kallsyms])
 10.000000500:      7f9bc22b5662 malloc (/usr/lib/libc.so.6)
 10.000000700:      56501a4276d6 std::function<void (int)>::call(papilio::shm::Link&) (/perf)
 10.000000900:      56501a4276d6 papilio::perf::(anonymous namespace)::meet (/build/papilio_perf)
"""
    seen = Counter(breakdown.samples(text, [10.0000002, 10.0000006], [10.0000004, 10.0000008]))
    assert seen.total() == 2
    assert breakdown.table(seen)[1:] == [
        ["the kernel", "50%"],
        ["lanes (csrc/shm_transport, csrc/control)", "50%"],
    ]
    whole = Counter(breakdown.samples(text, [9.0], [11.0]))
    assert {part for part, _ in breakdown.table(whole)[1:]} == {
        "the kernel",
        "allocation",
        "protocol (csrc/fault)",
        "lanes (csrc/shm_transport, csrc/control)",
        "the benchmark",
    }
