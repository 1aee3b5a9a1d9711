"""One of two ranks is killed or stopped when it has summed half of a large tensor in place."""

import contextlib
import os
import signal

import pytest
from cluster import Cluster, wait_until
from faults import stopped
from hook import Hook
from patience import LONG_PATIENCE, SHORT_PATIENCE

NUMEL, HALF, SLICE = 262_147, 131_072, 4096
# Until the test says so, or a call is not complete. Element i is (i + 1) times 1 at rank 0 and
# times 8 at rank 1, so the factor of a run of elements says whose data it has.
CALLS = """
import builtins, os, queue
builtins.heard = queue.Queue()
papilio.on_event(heard.put)
ramp = torch.arange(1.0, NUMEL + 1)
while True:
    tensor, error = ramp * 8**rank, None
    before = papilio.stats()["huddles_broken_off"]
    try:
        dist.all_reduce(tensor)
    except dist.DistBackendError as failure:
        error = type(failure).__name__
    report = papilio.last_report()
    if report.outcome != "complete" or os.path.exists(END):
        break
factors, counts = (tensor.double() / ramp).unique_consecutive(return_counts=True)
result = {
    "error": error,
    "runs": list(zip(counts.cumsum(0).tolist(), factors.tolist())),
    "told": sorted((stop, list(whose)) for whose, stop in
                   {tuple(c.contributors): c.stop for c in report.chunks}.items()),
    "report": [report.outcome, report.numel, report.nbytes],
    "broken off": papilio.stats()["huddles_broken_off"] - before,
    "fallback": papilio.stats()["fallback_bytes"],
}
"""


@contextlib.contextmanager
def halfway(folder, victim, calls=CALLS, patience=LONG_PATIENCE, **options):
    source = f"NUMEL, END = {NUMEL}, {str(folder / 'end')!r}" + calls
    with contextlib.closing(Hook(str(folder), victim, "halfway", 20)) as hook:
        environments = [hook.environment if rank == victim else {} for rank in range(2)]
        with Cluster(2, environments=environments, patience=patience, **options) as ranks:
            for rank in ranks:
                rank.send("collective", source=source)
            hook.reached(60)
            yield ranks, hook


def half_done(rank, rest, error=None):
    """Up to where it has the sum, about the middle; then `rest` times the ramp, as it says."""
    got = rank.receive()["result"]
    kept = got["runs"][0][0]
    assert HALF - 4 * SLICE <= kept <= HALF
    assert got == {
        "error": error,
        "runs": [[kept, 9], [NUMEL, rest]],
        "told": [[kept, [0, 1]], [NUMEL, [rank.rank]]],
        "report": ["degraded", NUMEL, 4 * NUMEL],
        "broken off": 1,
        "fallback": 4 * (NUMEL - kept) if error else 0,
    }
    return kept


@pytest.mark.parametrize("victim", [0, 1])  # the common memory is that of rank 0
def test_killed(victim, tmp_path):
    with halfway(tmp_path, victim) as (ranks, _):
        ranks[victim].kill()
        half_done(ranks[1 - victim], 2 * 8 ** (1 - victim))


@pytest.mark.parametrize("fallback, rest", [("local", 2), ("zero", 0)])
def test_killed_where_one_is_too_few(fallback, rest, tmp_path):
    with halfway(tmp_path, 1, min_peers=2, fallback=fallback) as (ranks, _):
        ranks[1].kill()
        kept = half_done(ranks[0], rest, "QuorumLost")
        source = """
while (event := heard.get(timeout=30)).kind != "fallback":
    pass
result = event.detail
"""
        assert ranks.run(source, ranks=[0]) == [f"{4 * (NUMEL - kept)} bytes kept the local value"]


def test_killed_in_a_strict_call(tmp_path):
    with halfway(tmp_path, 1, mode="strict") as (ranks, _):
        (tmp_path / "end").touch()
        ranks[1].kill()
        got = ranks[0].receive()["result"]
        assert got["runs"] == [[NUMEL, 1]]
        # The call begins again after the fast path, and may know of the death by then.
        assert got["error"] == "PeerFailed" or got["told"] == [[NUMEL, [0]]], got


def test_stopped_until_the_other_has_gone_on(tmp_path):
    with halfway(tmp_path, 1, mode="bounded", patience=SHORT_PATIENCE) as (ranks, hook):
        ranks[1].signal(signal.SIGSTOP)
        wait_until(lambda: stopped(ranks[1].pid), what="SIGSTOP")
        kept = half_done(ranks[0], 2)
        hook.release()
        ranks[1].signal(signal.SIGCONT)
        assert half_done(ranks[1], 16, "Evicted") == kept


def test_another_thread_does_not_overtake_the_rest(tmp_path):
    """Rank 1 has a second thread that waits to call during the exchange; rank 0 calls in order."""
    source = """
import os, threading
ramp, second = torch.arange(1.0, NUMEL + 1), torch.ones(100)
def meanwhile():
    open(f"{END}-go").close()  # a FIFO: opens when the test opens the other end
    os.mkdir(f"{END}-called")
    dist.all_reduce(second)
thread = threading.Thread(target=meanwhile)
if rank == 1:
    thread.start()
while not os.path.exists(END):
    tensor = ramp * 8**rank
    dist.all_reduce(tensor)
thread.join() if rank == 1 else dist.all_reduce(second)
result = [torch.equal(tensor, 9 * ramp), second.unique().tolist()]
"""
    os.mkfifo(tmp_path / "end-go")
    with halfway(tmp_path, 1, source) as (ranks, hook):
        (tmp_path / "end").touch()
        (tmp_path / "end-go").open("w").close()
        wait_until((tmp_path / "end-called").exists, what="the second thread")
        hook.release()
        assert [rank.receive()["result"] for rank in ranks] == [[True, [2]]] * 2


def test_an_asynchronous_call_keeps_the_finished_part_after_a_kill(tmp_path):
    calls = CALLS.replace("(tensor)", "(tensor, async_op=True).get_future().wait()")
    with halfway(tmp_path, 1, calls) as (ranks, _):
        ranks[1].kill()
        half_done(ranks[0], 2)
