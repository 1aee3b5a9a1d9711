"""SIGSTOP in mid-run, with a mode that waits for nobody: one patience for the hit round, full speed
afterwards, and an exception that says so for the frozen rank when it is back. With attach() it
comes back instead: test_coming_back.py."""

import itertools
import signal
import threading

import pytest
from cluster import Cluster, wait_until
from faults import stopped
from patience import SHORT_PATIENCE
from tiers import cases
from timing import check_duration

pytestmark = [pytest.mark.usefixtures("transport"), pytest.mark.timing]

PATIENCE = SHORT_PATIENCE
NUMEL = 1 << 20  # 4 MiB
SLACK = 1.0  # seconds beyond patience that a hit round may take
DEFAULT = {}  # patience 5 s
STALLS = "result = papilio.stats()['stalls']"  # the waits that lasted for a whole patience


def told(answer) -> None:
    """That the others went on without it."""
    assert answer["error"] == "Evicted" and "was evicted" in answer["text"], answer


def freeze_and_continue(victim: int, options: dict):
    patience = options.get("patience", 5.0)
    others = [r for r in range(4) if r != victim]
    with Cluster(4, mode="bounded", **options) as ranks:
        for salt in range(5):
            for answer in ranks.all("allreduce", numel=NUMEL, salt=salt):
                assert answer["ok"] and answer["wrong"] == 0
        ranks[victim].signal(signal.SIGSTOP)
        wait_until(lambda: stopped(ranks[victim].pid), what="SIGSTOP")
        for answer in ranks.all("allreduce", ranks=others, numel=NUMEL, salt=10):
            assert answer["ok"] and answer["wrong"] == 0
            check_duration(answer["seconds"], at_most=patience + SLACK)
        stalls = ranks.run(STALLS, ranks=others)
        for salt in range(11, 31):
            for answer in ranks.all("allreduce", ranks=others, numel=NUMEL, salt=salt):
                assert answer["ok"] and answer["wrong"] == 0
                check_duration(answer["seconds"], at_most=0.5)
                assert answer["report"]["blamed"] == {str(victim): "unreachable"}
        ranks[victim].signal(signal.SIGCONT)
        told(ranks[victim].call("allreduce", numel=NUMEL, salt=10))
        for answer in ranks.all("allreduce", ranks=others, numel=NUMEL, salt=40):
            assert answer["ok"] and answer["wrong"] == 0
            check_duration(answer["seconds"], at_most=0.5)
        assert ranks.run(STALLS, ranks=others) == stalls, "they waited for it more than once"
        for rank in others:
            blaming = ranks[rank].call("events")["events"]
            assert {e["rank"] for e in blaming} == {victim}, blaming


@pytest.mark.parametrize(
    ("transport", "victim"),
    cases(list(itertools.product(["shm", "ucx"], range(4))), quick=[("shm", 0), ("ucx", 3)]),
    indirect=["transport"],
)
def test_freeze_and_continue(victim):
    freeze_and_continue(victim, {"patience": PATIENCE})


@pytest.mark.nightly
def test_freeze_with_default_options():
    freeze_and_continue(1, DEFAULT)


@pytest.mark.nightly
def test_freeze_during_a_round():
    with Cluster(4, mode="bounded", patience=PATIENCE) as ranks:
        warm = ranks.all("allreduce", numel=NUMEL * 16, salt=1)
        for rank in ranks:
            rank.send("allreduce", numel=NUMEL * 16, salt=2, announce=True)
        for rank in ranks:
            assert rank.receive()["announce"]
        delay = min(a["seconds"] for a in warm) / 3
        timer = threading.Timer(delay, lambda: ranks[1].signal(signal.SIGSTOP))
        timer.start()
        for r in (0, 2, 3):
            assert ranks[r].receive()["returned"]
            answer = ranks[r].receive()
            assert answer["ok"] and answer["wrong"] == 0, answer
            check_duration(answer["seconds"], at_most=PATIENCE + SLACK)
        timer.join()
        ranks[1].signal(signal.SIGCONT)
        answer = ranks[1].receive()
        if "returned" in answer:  # it was stopped when it had its result
            answer = ranks[1].receive()
            assert answer["ok"] and answer["wrong"] == 0, answer
        else:
            told(answer)
