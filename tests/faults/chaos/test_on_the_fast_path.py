"""A rank is killed, or stopped until the others have gone on, at each step of the fast path."""

import contextlib
import signal

import pytest
from cluster import Cluster, wait_until
from faults import stopped
from hook import Hook
from patience import LONG_PATIENCE, SHORT_PATIENCE

# Until a call lacks a rank. Each rank gives k times a power of two of its own, so the mean says
# whose data is in it.
CALLS = """
import itertools, os
tensor, result = torch.empty(20_000, dtype=torch.float64), []
note = os.open(os.path.join(FOLDER, f"call{rank}"), os.O_WRONLY | os.O_CREAT)
for k in itertools.count(1):
    os.pwrite(note, b"%20d" % k, 0)
    tensor.fill_(k * 2.0**rank)
    try:
        dist.all_reduce(tensor, dist.ReduceOp.AVG)
        (whose,) = {tuple(chunk.contributors) for chunk in papilio.last_report().chunks}
    except dist.DistBackendError as error:
        whose = type(error).__name__
    result = [*result[-1:], [k, whose, tensor.unique().tolist()]]
    if whose != (0, 1, 2):
        break
"""
# Is the victim's data in the call in which it is held? The others make its parts if it has posted
# in time, but never one that it has claimed.
COUNTS = {"posted": (False, True), "claimed": (False,), "taking": (True,)}


def mean(k: int, ranks: list) -> list:
    return [k, ranks, [k * sum(2.0**rank for rank in ranks) / len(ranks)]]


@contextlib.contextmanager
def held(folder, phase: str, victim: int, patience=LONG_PATIENCE, **options):
    """The ranks, the hook, and the number of the call in which it holds the victim."""
    with contextlib.closing(Hook(str(folder), victim, phase, 20)) as hook:
        environments = [hook.environment if rank == victim else {} for rank in range(3)]
        with Cluster(3, environments=environments, patience=patience, **options) as ranks:
            for rank in ranks:
                rank.send("collective", source=f"FOLDER = {str(folder)!r}" + CALLS)
            hook.reached(60)
            yield ranks, hook, int((folder / f"call{victim}").read_text())


def first_without(ranks, victim: int, phase: str, call: int) -> int:
    """The first call of the others that lacks the victim; they agree, and have the exact means."""
    others = [rank for rank in range(3) if rank != victim]
    one, other = (ranks[rank].receive() for rank in others)
    assert one["ok"] and other["ok"] and one["result"] == other["result"], (one, other)
    last = one["result"][-1][0]
    assert one["result"] == [mean(last - 1, [0, 1, 2]), mean(last, others)]
    assert last - call in COUNTS[phase]
    return last


@pytest.mark.parametrize("victim", [0, 2])  # the common memory is that of rank 0
@pytest.mark.parametrize("phase", COUNTS)
def test_killed(phase, victim, tmp_path):
    with held(tmp_path, phase, victim) as (ranks, _, call):
        ranks[victim].kill()
        first_without(ranks, victim, phase, call)


@pytest.mark.parametrize("phase", COUNTS)
def test_stopped_until_the_others_have_gone_on(phase, tmp_path):
    with held(tmp_path, phase, 1, mode="bounded", patience=SHORT_PATIENCE) as (ranks, hook, call):
        ranks[1].signal(signal.SIGSTOP)
        wait_until(lambda: stopped(ranks[1].pid), what="SIGSTOP")
        last = first_without(ranks, 1, phase, call)
        hook.release()
        ranks[1].signal(signal.SIGCONT)
        # It has what the others have of every call that it counted in, and then its own data.
        own = [last, "Evicted", [last * 2.0]]
        assert ranks[1].receive()["result"] == [mean(last - 1, [0, 1, 2]), own]
