"""The benchmarks of several hosts and of restarts, and the runner that stores their results."""

import json
import pathlib
import sys

import pytest
import torch

from bench.bed import forked
from papilio.bench import cases, hosts

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2] / "bench"))

import benchmarks  # noqa: E402
import launch  # noqa: E402
import runs  # noqa: E402


@pytest.mark.nightly
@pytest.mark.parametrize("count", [] if hosts.unavailable() else [2])
def test_the_bytes_of_each_host_are_counted_per_backend(count):
    arguments = f"--interleave papilio,gloo --async --hosts {count} -b 4M -e 4M -n 2 -w 2 -J -"
    command = [sys.executable, "-m", "papilio.bench", *arguments.split()]
    done = forked.run(command, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    mine, gloo = (row["sent_bytes"] for row in json.loads(done.stdout)["results"])
    # A ring of four ranks sends 1.5 times the tensor over each link, and 1 is the lower bound.
    assert gloo == pytest.approx([1.5 * (4 << 20)] * count, rel=0.1)
    assert min(mine) >= 4 << 20


def test_an_asynchronous_call_waits_on_the_future(monkeypatch):
    class Work:
        def __init__(self, *_, async_op):
            assert async_op

        def get_future(self):
            future = torch.futures.Future()
            future.set_exception(RuntimeError("from the future"))
            return future

    monkeypatch.setattr(torch.distributed, "all_reduce", Work)
    spec = {"collective": "all_reduce", "count": 8, "type": "float", "op": "sum", "root": 0}
    case = cases.Case(spec | {"unalign": 0, "device": "cpu", "asynchronous": True}, 0, 2)
    with pytest.raises(RuntimeError, match="from the future"):
        case.call(None)


def test_a_return_ends_with_the_first_step_that_counts(tmp_path, monkeypatch):
    def add_step(**fields):
        with open(tmp_path / "events.jsonl", "a") as file:
            file.write(json.dumps({"kind": "step", "rank": 0, **fields}) + "\n")

    def restart(pid, _):
        for seconds in (1000, 2000):
            add_step(pid=pid + 1, at=job.started + seconds, counted=True)

    job = launch.Job(launch.Spec(2, 8, 1), tmp_path)
    add_step(pid=7, at=job.started, counted=True)
    monkeypatch.setattr(launch.os, "kill", restart)
    assert job.kill(0) == pytest.approx(1000, abs=100)


@pytest.mark.parametrize(
    ("weights", "starts", "error"), [("ab", 2, "different weights"), ("aa", 3, "not killed")]
)
def test_an_invalid_job_gives_no_figure(tmp_path, weights, starts, error):
    events = [{"kind": "ready"}] * starts + [{"kind": "step", "step": 1}]
    events += [{"kind": "end", "rank": rank, "weights": w} for rank, w in enumerate(weights)]
    (tmp_path / "events.jsonl").write_text("".join(json.dumps(event) + "\n" for event in events))
    with pytest.raises(launch.Failed, match=error):
        launch.Job(launch.Spec(2, 8, 1), tmp_path).finish(1)


def test_a_failed_run_keeps_the_earlier_result(tmp_path, monkeypatch):
    program = tmp_path / "program.py"
    program.write_text(
        "import os, pathlib, sys\nos.mkdir(sys.argv[3])\n"
        "pathlib.Path(sys.argv[3], 'bench.json').write_text(sys.argv[1])\n"
        "sys.exit(int(sys.argv[1]))"
    )
    monkeypatch.setattr(benchmarks, "RESULTS", tmp_path)
    assert benchmarks.measure(runs.Run("ddp", "", "0", program=str(program)))
    assert not benchmarks.measure(runs.Run("ddp", "", "3", program=str(program)))
    assert benchmarks.stored() == {"ddp": 0}
