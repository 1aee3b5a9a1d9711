"""A quick part of torch's own DistributedTest; `make suite NAME=conformance` runs all of it."""

import json
import pathlib
import subprocess
import sys

import pytest

RUNNER = pathlib.Path(__file__).resolve().parent / "conformance" / "run.py"
QUICK = [
    "test_all_gather_object_subgroup",
    "test_all_reduce_coalesced_sum",
    "test_all_reduce_sum_complex",
    "test_batch_isend_irecv_gloo_tags",
    "test_DistributedDataParallelCPU",
    "test_new_subgroups_with_group_param",
    "test_scatter_object_list",
    "test_send_recv_any_source_autograd_profiler",
    "test_sparse_all_reduce_sum",
]
FURTHER = [
    "test_all_gather_coalesced_simple",
    "test_all_gather_full_group",
    "test_all_reduce_complex_unsupported_ops",
    "test_broadcast_full_group",
    "test_ddp_create_graph",
    "test_reduce_product",
    "test_send_recv_with_tag",
]
# In these, torch gives the healthy ranks only a second or two.
WITH_DEADLINES = ["test_barrier_timeout_full_group", "test_monitored_barrier_gloo"]


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "names",
    [
        pytest.param(QUICK, id="first"),
        pytest.param(FURTHER, id="further", marks=pytest.mark.nightly),
        pytest.param(
            WITH_DEADLINES, id="deadlines", marks=[pytest.mark.nightly, pytest.mark.timing]
        ),
    ],
)
def test_quick_part(names, tmp_path, monkeypatch):
    if names is not WITH_DEADLINES:
        monkeypatch.setenv("PAPILIO_PATIENCE", "60")
    results = tmp_path / "results.json"
    command = [sys.executable, RUNNER, "--backend", "papilio", "--json", results]
    command += ["--jobs", "2", "--only", *names]
    done = subprocess.run(command, capture_output=True, text=True, timeout=290)
    assert done.returncode == 0, done.stdout + done.stderr
    by_test = json.loads(results.read_text())["papilio"]
    outcomes = {test: result["outcome"] for test, result in by_test.items()}
    assert outcomes == dict.fromkeys(names, "passed")


JUDGE = """
import faulthandler, json, os, signal, sys
import schedule
faulthandler.register(signal.SIGUSR1, chain=True)  # the rank ends after its traceback
results = {}
judge = schedule.Schedule(2, 60, 2, {73: "too small"}, lambda r: results.update({r["test"]: r}))
schedule.GRACE = 0.1
schedule.DUMP = 60
await_hang, announce_hang = os.pipe()

def hang(running):
    os.dup2(os.open(f"{running.folder}/rank0.log", os.O_CREAT | os.O_WRONLY), 2)
    os.write(announce_hang, b"x")
    while True:
        signal.pause()

ENDS = {
    "passes": [lambda _: os._exit(0)] * 2,
    "skips": [lambda _: os._exit(73)] * 2,
    "half": [lambda _: os._exit(0), lambda _: os._exit(73)],
    "crashes": [lambda _: signal.pause(), lambda _: os.kill(os.getpid(), signal.SIGSEGV)],
    "fails": [lambda _: os._exit(10), lambda _: os._exit(0)],
    "hangs": [hang, lambda _: os._exit(0)],
}
for name, ends in ENDS.items():
    judge.time_limit = 0 if name == "hangs" else 60
    running = judge.begin(name)
    for rank, end in enumerate(ends):
        open(f"{running.folder}/rank{rank}.log", "w").close()
        pid = os.fork()
        if pid == 0:
            end(running)
        running.add(pid)
# The judge looks at the last test only when one rank hangs and the other has ended.
os.read(await_hang, 1)
os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
judge.finish()
print(json.dumps(results))
"""


@pytest.mark.timeout(60)
def test_the_runner_looks_at_every_rank_and_ends_what_hangs():
    done = subprocess.run(
        [sys.executable, "-c", JUDGE], capture_output=True, text=True, cwd=RUNNER.parent, check=True
    )
    results = json.loads(done.stdout)
    assert results["passes"]["outcome"] == "passed"
    assert (results["skips"]["outcome"], results["skips"]["reason"]) == ("skipped", "too small")
    reasons = {
        "half": "some ranks passed and some skipped: exit codes [0, 73]",
        "crashes": "rank 1: SIGSEGV",
        "fails": "rank 0: exit code 10",
        "hangs": "time limit: ranks [0] still run",
    }
    for test, reason in reasons.items():
        assert (results[test]["outcome"], results[test]["reason"]) == ("failed", reason)
    assert any("in hang" in line for line in results["hangs"]["output"])
