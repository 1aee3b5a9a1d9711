"""The root of a broadcast is lost when it has sent one chunk: no tensor has bytes of two ranks."""

import contextlib

import pytest
from cluster import Cluster, wait_until
from hook import Hook
from patience import LONG_PATIENCE

ROOT = 3
BEGIN = """
tensor = torch.arange(2_000_000) * 10 + rank
oracle.pending = tensor, dist.broadcast(tensor, 3, async_op=True)
"""
WAIT = "oracle.pending[1].wait(timedelta(seconds={}))\n"
WHOSE = "result = (oracle.pending[0] - torch.arange(2_000_000) * 10).unique().tolist()"


@contextlib.contextmanager
def begun(folder):
    """The root is held; another rank has some of its bytes."""
    with contextlib.closing(Hook(str(folder), ROOT, "returning", 1)) as hook:
        environments = [hook.environment if rank == ROOT else {} for rank in range(4)]
        with Cluster(
            4, substitute="warn", environments=environments, patience=LONG_PATIENCE
        ) as ranks:
            ranks.run(BEGIN)
            hook.reached()
            got = "result = papilio.stats()['retained_bytes']"
            wait_until(lambda: any(ranks.run(got, ranks=[0, 1, 2])), what="the first chunk")
            yield ranks


@pytest.mark.parametrize("dead", [[ROOT], [0, ROOT]], ids=["root", "its stand-in too"])
def test_all_get_the_whole_tensor_of_the_lowest_rank(tmp_path, dead):
    with begun(tmp_path) as ranks:
        for rank in dead:
            ranks[rank].kill()
        others = [rank for rank in range(4) if rank not in dead]
        assert ranks.run(WAIT.format(50) + WHOSE, ranks=others) == [[others[0]]] * len(others)
        chunks = ranks[1].run("result = papilio.last_report().asdict()['chunks']")
        assert [chunk["contributors"] for chunk in chunks] == [[others[0]]]


def test_one_that_fails_leaves_the_tensor_as_it_was(tmp_path):
    with begun(tmp_path) as ranks:
        for rank in (0, 1, 2):
            answer = ranks[rank].call("collective", source=WAIT.format(0.05))
            assert answer["error"] == "DeadlineExceeded", answer
            assert ranks[rank].run(WHOSE) == [rank]
