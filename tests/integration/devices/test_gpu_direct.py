"""Tensors on a device whose data goes from device to device (``gpu_direct``) and is averaged there.

The device is that of tests/unit/process_group/fake_device, or a GPU that all ranks share
(DEVICE_UNDER_TEST=cuda); "on" lets UCX take whatever way it has, here TCP over loopback. Every
round is judged by the oracle: whatever its report says, the tensor must hold.
"""

import signal

import pytest
import tiers
from cluster import Cluster
from device_ranks import (
    LIMIT,
    MISMATCH_LIMITS,
    NAMES,
    OnDevice,
    contributors,
    options_for,
    require_going_on,
    require_same_training,
    require_whole,
)

INIT = """
import device_under_test as dev
dist.init_process_group(
    f"cpu:papilio,{dev.NAME}:papilio",
    timeout=timedelta(seconds=30),
    pg_options=papilio.Options(gpu_direct="on", %s),
)
"""


class Direct(OnDevice, Cluster):
    def __init__(self, n, options="", **how):
        super().__init__(n, init=False, **how)
        self._begin = INIT % options

    def sent(self, ranks=None) -> list:
        """By rank, messages whose payload left from the device."""
        text = "result = papilio.stats().get('payloads_from_device', 0)"
        return self.run(text, ranks=ranks)


@pytest.mark.parametrize("n", tiers.cases([1, 2, 4, 5], quick=[4], ci=[1, 2]))
def test_averages_are_exact(n):
    with Direct(n) as ranks:
        salt = 0
        for numel in (20_000, 100_003, 1_500_001):
            for op in ("sum", "avg"):
                require_whole(ranks.reduced(f"{(salt := salt + 1)}, {numel}, op='{op}'"))
        for dtype in ("float64", "bfloat16", "float16"):
            require_whole(ranks.reduced(f"{(salt := salt + 1)}, 200_001, 'avg', '{dtype}'"))
        assert ranks.run("result = papilio.last_report().algorithm") == ["gpu_direct"] * n
        before = ranks.sent()
        assert n == 1 or min(before) > 0
        require_whole(ranks.reduced(f"{(salt := salt + 1)}, 1000"))  # goes through the host
        assert ranks.sent() == before
        ranks.require_order()


def test_many_rounds_in_flight():
    text = """
wrong = 0
for turn in range(3):
    xs = [oracle.tensor(rank, salt, 1 << 18).to(dev.NAME) for salt in range(16)]
    works = [dist.all_reduce(x, async_op=True) for x in xs]
    for salt, (x, work) in enumerate(zip(xs, works)):
        work.wait()
        wrong += oracle.count_wrong(x.cpu(), papilio.report(work), n, rank, salt)
        assert papilio.report(work).outcome == "complete", papilio.report(work)
result = wrong
"""
    with Direct(3) as ranks:
        assert ranks.run(NAMES + text, timeout=LIMIT) == [0, 0, 0]
        ranks.require_order()


def test_weights_count_and_a_nan_does_not():
    with Direct(4, "nonfinite='drop', weight=3.0 if rank == 1 else 1.0") as ranks:
        ranks.reduced("1, op='avg', weights=[1, 3, 1, 1]")
        answers = ranks.reduced("2, spoil=rank == 1, weights=[1, 3, 1, 1]")
        for answer in answers:
            assert (0, 2, 3) in contributors(answer["report"]), answer["report"]
            assert answer["report"]["blamed"] == {"1": "nonfinite"}


def test_another_model_never_counts():
    text = """
try:
    result = [reduced(salt, numel=(1 << 17) + (rank == 1)) for salt in range(3)]
except papilio.SchemaMismatch as error:
    result = str(error)
"""
    with Direct(4, MISMATCH_LIMITS) as ranks:
        answers = ranks.run(NAMES + text, timeout=LIMIT)
        assert isinstance(answers[1], str), answers[1]
        for rank in (0, 2, 3):
            for answer in answers[rank]:
                assert answer["wrong"] == 0, answer
                assert contributors(answer["report"]) == {(0, 2, 3)}, answer["report"]


@pytest.mark.timing
@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSTOP])
def test_a_rank_that_does_not_come_costs_one_deadline(how):
    with Direct(4, options_for(how)) as ranks:
        require_going_on(ranks, 1, how, "1 << 20")


def test_ddp_trains_as_on_one_device():
    with Direct(3) as ranks:
        require_same_training(ranks)
        assert min(ranks.sent()) > 0
