"""SIGKILL and SIGSTOP at random instants while all ranks use only shared memory: no call
hangs, every value is what its report says, no memory stays behind. `make suite NAME=soak` does 500
of each."""

import os
import random
import signal
import threading
import time

import pytest
from cluster import SOAK, Cluster, RankDied, wait_until
from patience import LONG_PATIENCE
from timing import TIMED, check_duration, pause

pytestmark = pytest.mark.timing

TIMES = 500 if SOAK else 10
SHARED = {"PAPILIO_TRANSPORT": "shm"}
NUMEL = 270_003  # above 1 MiB: no fast path, and several chunks per shard
LIMIT = 2.0  # seconds of a call, whoever is killed or stopped meanwhile
PATIENCE = 0.1
ROUNDS = """
wrong, longest, partial = 0, 0.0, 0
for salt in range({first}, {first} + {count}):
    tensor = oracle.tensor(rank, salt, {numel})
    begin = time.monotonic()
    dist.all_reduce(tensor)
    longest = max(longest, time.monotonic() - begin)
    report = papilio.last_report()
    wrong += oracle.count_wrong(tensor, report, n, rank, salt)
    partial += report.outcome != "complete"
result = [wrong, longest, partial]
"""
MAPPED = "result = open('/proc/self/maps').read().count('memfd:papilio')"


def begin(ranks, first: int, count: int) -> None:
    for rank in ranks:
        rank.send("collective", source=ROUNDS.format(first=first, count=count, numel=NUMEL))


def result_of(rank) -> list:
    answer = rank.receive(timeout=120)
    assert answer["ok"], answer
    return answer["result"]


def kill_some(chance: random.Random) -> int:
    """All but one of six ranks, one after the other; how many were in the middle of it."""
    with Cluster(6, mode="bounded", patience=LONG_PATIENCE, environment=SHARED) as ranks:
        started = time.monotonic()
        begin(ranks, first=0, count=30)
        assert all(result_of(rank)[::2] == [0, 0] for rank in ranks)
        took = time.monotonic() - started
        assert not any(answer["shm"] for answer in ranks.all("footprint")), "a name in /dev/shm"
        victims = chance.sample(range(6), 5)
        timers = [
            threading.Timer(chance.uniform(0, took), ranks[victim].signal, [signal.SIGKILL])
            for victim in victims
        ]
        begin(ranks, first=30, count=90)
        for timer in timers:
            timer.start()
        for timer in timers:
            timer.join()
        proven = 0
        for victim in victims:
            assert ranks[victim].wait() == -signal.SIGKILL
            try:
                ranks[victim].receive()
            except RankDied:
                proven += 1
        (survivor,) = (rank for rank in ranks if rank.rank not in victims)
        wrong, longest, partial = result_of(survivor)
        assert wrong == 0, survivor.errors
        check_duration(longest, at_most=LIMIT)
        assert partial > 0 or not proven
        wait_until(lambda: survivor.run(MAPPED) == 1, what="the end of the memory of the dead")
        return proven


@pytest.mark.timeout(3600 if SOAK else 300)
def test_killed_at_random_instants():
    before = set(os.listdir("/dev/shm"))
    chance, proven = random.Random(0), 0
    while proven < TIMES:
        proven += kill_some(chance)
    if TIMED:  # Otherwise, other tests may use that folder at the same time.
        assert set(os.listdir("/dev/shm")) == before


def stands(rank) -> bool:
    with open(f"/proc/{rank.pid}/stat") as file:
        return file.read().rpartition(")")[2].split()[0] == "T"


def stop_some(ranks, chance: random.Random, done: threading.Event) -> int:
    """One rank after the other for up to two patiences; how many, until all
    have done their rounds."""
    count = 0
    while not done.is_set():
        pause(chance.uniform(0, 0.02), why="the instant of the stop")
        rank = ranks[chance.randrange(4)]
        rank.signal(signal.SIGSTOP)
        wait_until(lambda rank=rank: stands(rank), what="a stopped process")
        count += not rank.answered()
        pause(chance.uniform(0, 2 * PATIENCE) ** 2 / (2 * PATIENCE), why="a mostly short stop")
        rank.signal(signal.SIGCONT)
    return count


@pytest.mark.timeout(3600 if SOAK else 300)
def test_stopped_at_random_instants():
    chance = random.Random(0)
    stopped, first = 0, 0
    waiting = {"TORCHELASTIC_RUN_ID": "none"}  # as under torchrun: no stopped rank is given up
    with Cluster(4, environment=SHARED | waiting, patience=PATIENCE) as ranks:
        while stopped < TIMES:
            done = threading.Event()
            counts: list = []
            stopper = threading.Thread(
                target=lambda done=done, counts=counts: counts.append(
                    stop_some(ranks, chance, done)
                )
            )
            begin(ranks, first, count=100)
            stopper.start()
            try:
                results = [result_of(rank) for rank in ranks]
            finally:
                done.set()
                stopper.join()
            # All wait for it.
            for wrong, longest, partial in results:
                assert wrong == partial == 0, results
                check_duration(longest, at_most=LIMIT)
            stopped, first = stopped + counts[0], first + 100
        assert ranks.run(MAPPED) == [4] * 4
