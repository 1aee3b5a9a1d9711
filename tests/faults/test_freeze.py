"""SIGSTOP in mid-run, with a mode that waits for nobody: one patience for the hit round, full speed
afterwards, and an exception that says so for the frozen rank when it is back. With attach() it
comes back instead: test_coming_back.py."""

import signal
import threading

import pytest
from cluster import SOAK, Cluster

pytestmark = pytest.mark.usefixtures("lane")

PATIENCE = 2.0
NUMEL = 1 << 20  # 4 MiB
SLACK = 1.0  # seconds beyond patience that a hit round may take
DEFAULT = {}  # patience 5 s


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
        for answer in ranks.all("allreduce", ranks=others, numel=NUMEL, salt=10):
            assert answer["ok"] and answer["wrong"] == 0
            assert answer["seconds"] < patience + SLACK, answer["seconds"]
        for salt in range(11, 31):
            for answer in ranks.all("allreduce", ranks=others, numel=NUMEL, salt=salt):
                assert answer["ok"] and answer["wrong"] == 0
                assert answer["seconds"] < 0.5, answer["seconds"]
                assert answer["report"]["blamed"] == {str(victim): "unreachable"}
        ranks[victim].signal(signal.SIGCONT)
        told(ranks[victim].call("allreduce", numel=NUMEL, salt=10))
        for answer in ranks.all("allreduce", ranks=others, numel=NUMEL, salt=40):
            assert answer["ok"] and answer["wrong"] == 0 and answer["seconds"] < 0.5
        for rank in others:
            blaming = ranks[rank].call("events")["events"]
            assert {e["rank"] for e in blaming} == {victim}, blaming


@pytest.mark.timeout(120)
@pytest.mark.parametrize("victim", range(4) if SOAK else [0, 3])
def test_freeze_and_continue(victim):
    freeze_and_continue(victim, {"patience": PATIENCE})


@pytest.mark.timeout(120)
def test_freeze_with_default_options():
    freeze_and_continue(1, DEFAULT)


@pytest.mark.timeout(120)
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
            assert answer["seconds"] < PATIENCE + SLACK, answer["seconds"]
        timer.join()
        ranks[1].signal(signal.SIGCONT)
        answer = ranks[1].receive()
        if "returned" in answer:  # it was stopped when it had its result
            answer = ranks[1].receive()
            assert answer["ok"] and answer["wrong"] == 0, answer
        else:
            told(answer)
