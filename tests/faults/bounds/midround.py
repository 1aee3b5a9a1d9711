"""A fault in the middle of a 64 MiB round of four ranks, and rounds without faults of those that it
leaves, as a group of their own.

Both in the same processes: how fast they are depends on where their memory and threads came to lie
(44 to 87 ms for the same rounds here), and stays so for their lives.
"""

import os
import random
import statistics
import sys
import threading
import time

from cluster import Cluster, RankDied
from figures import Figure
from test_kill import NUMEL, explained

from papilio.bench.stats import ratio_of_medians

HERE = os.path.dirname(os.path.abspath(__file__))
RANKS = 4
PATIENCE = 1.0
SPLIT, WARM_SPLIT = 2000, 5  # salts of rounds without the victim; how many come before they count
TRIES = 5  # per fault that is to hit a rank in its call


def call(text: str, module: str = "rounds") -> str:
    """Source for a rank: a function of that module of this folder."""
    path = f"import sys; {HERE!r} in sys.path or sys.path.insert(0, {HERE!r})\n"
    return f"{path}import {module}\nresult = {module}.{text}"


def duration(times: list) -> float:
    """From the last one's call to the last one's return."""
    return max(t["end"] for t in times) - max(t["begin"] for t in times)


class Group:
    """Salts: 0 is the round that is hit, 1 and so on those after it."""

    def __init__(self, n: int, warm_rounds: int, after: int):
        self.ranks = Cluster(n, mode="bounded", patience=PATIENCE)
        self.after = after
        self.everybody = list(range(n))
        self.warm_rounds = warm_rounds

    def __enter__(self):
        try:
            self.ranks.start()
            took = self.ranks.run(call(f"warm({NUMEL}, {self.warm_rounds})"), timeout=120)
            # The first rounds pay for memory that is new.
            self.normal = statistics.median(max(t) for t in list(zip(*took, strict=True))[2:])
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        for rank in self.ranks:
            rank.end()

    def prepare(self, victim: int | None = None) -> None:
        """The victim has no more than it needs: the kernel frees its memory before it tells
        anybody of its end."""
        for rank in self.everybody:
            salts = [0] if rank == victim else list(range(self.after + 1))
            self.ranks[rank].run(call(f"prepare({NUMEL}, {salts})"), timeout=120)

    def round(self, salt: int, chosen=None) -> float:
        return duration(self.ranks.run(call(f"one({salt})"), ranks=chosen))

    def judged(self, salt: int, chosen: list) -> dict:
        answers = self.ranks.run(call(f"judge({salt})"), ranks=chosen, timeout=120)
        return dict(zip(chosen, answers, strict=True))

    def rounds_after(self, chosen: list) -> list:
        return [self.round(salt, chosen) for salt in range(1, self.after + 1)]

    def rounds_without(self, victim: int) -> list:
        """Of a group of the others alone, right before the fault: how fast memory is changes within
        seconds where other machines share it. What is new is paid for."""
        others = [rank for rank in self.everybody if rank != victim]
        self.ranks.run(call(f"split({others})"))
        salts = list(range(SPLIT, SPLIT + WARM_SPLIT + self.after))
        self.ranks.run(call(f"prepare({NUMEL}, {salts})"), ranks=others, timeout=120)
        self.prepare(victim)
        seconds = [duration(self.ranks.run(call(f"one({s})"), ranks=others)) for s in salts]
        self.ranks.run(call("join()"), ranks=others)
        return seconds[WARM_SPLIT:]


class Hit:
    """One fault: its ``moment``, when it was seen to have happened, ``times`` of the others'
    calls."""

    def __init__(self, group: Group, victim: int, strike, reasons: tuple):
        self.group, self.victim, self.reasons = group, victim, reasons
        self.others = [r for r in group.everybody if r != victim]
        self.moment = self.ended = 0.0
        self._strike = strike

    def run(self, delay: float) -> bool:
        """False: the victim had returned before, so that nothing was proven."""
        ranks = self.group.ranks
        timer = threading.Timer(delay, self._fire)
        for rank in ranks:
            rank.send("collective", source=call("one(0, announce=True)"))
        for rank in ranks:
            assert rank.receive() == {"announce": True}
        timer.start()
        self.times = []
        for rank in self.others:
            assert ranks[rank].receive() == {"returned": True}
            answer = ranks[rank].receive()
            assert answer["ok"], answer
            self.times.append(answer["result"])
        timer.join()
        return not self._had_returned()

    def _had_returned(self) -> bool:
        """Did the victim's call return before it was hit? Then it has said so."""
        victim = self.group.ranks[self.victim]
        try:
            return victim.answered() and bool(victim.receive())
        except RankDied:
            return False

    def _fire(self) -> None:
        self.moment = self._strike(self.group.ranks[self.victim])
        self.ended = time.monotonic()

    def judge(self) -> None:
        """Values are what the reports say, and only the victim is missing, for that reason."""
        answers = self.group.judged(0, self.others)
        explained(self.group.ranks, answers, self.victim, self.reasons)
        self.blamed = [a["report"]["blamed"].get(str(self.victim), "") for a in answers.values()]
        lines = [line for rank in self.others for line in self.group.ranks[rank].errors]
        self.said = [line for line in lines if f"peer {self.victim} " in line]
        for salt in range(1, self.group.after + 1):
            answers = self.group.judged(salt, self.others)
            explained(self.group.ranks, answers, self.victim, self.reasons)
            for answer in answers.values():
                assert set(answer["report"]["blamed"]) == {str(self.victim)}, answer["report"]


def once(strike, reasons: tuple, warm_rounds: int, after: int, chance) -> dict | None:
    """One fault; None when the victim was not hit in its call."""
    with Group(RANKS, warm_rounds, after) as four:
        hit = Hit(four, chance.randrange(RANKS), strike, reasons)
        without = four.rounds_without(hit.victim)
        if not hit.run(chance.random() * 0.9 * four.normal):
            return None
        later = four.rounds_after(hit.others)
        hit.judge()
        return {
            "victim": hit.victim,
            "normal": four.normal,
            "until_end": hit.ended - hit.moment,
            "until_return": [t["end"] - hit.moment for t in hit.times],
            "hit": max(t["end"] - t["begin"] for t in hit.times),
            "reasons": hit.blamed,
            "said": hit.said,
            "later": later,
            "without": without,
        }


def many(times: int, strike, reasons: tuple, warm_rounds: int, after: int) -> list:
    chance = random.Random(5)
    found: list = []
    for _ in range(TRIES * times):
        print(f"{len(found)} of {times}", end="\r", file=sys.stderr, flush=True)
        one = once(strike, reasons, warm_rounds, after, chance)
        if one is not None:
            found.append(one)
        if len(found) == times:
            return found
    raise AssertionError(f"hit in the call only {len(found)} times of {TRIES * times}, not {times}")


def price(promise: str, what: str, runs: list, count: int, most: float) -> Figure:
    """The first ``count`` rounds after the fault beside those without the victim, before it."""
    after = [statistics.median(one["later"][:count]) for one in runs]
    before = [statistics.median(one["without"]) for one in runs]
    # In each run by itself: the runs differ by more than a fault costs.
    ratio, low, high = ratio_of_medians([a / b for a, b in zip(after, before, strict=True)], [1], 1)
    note = (
        f"{statistics.median(after) * 1e3:.3g} ms against {statistics.median(before) * 1e3:.3g} ms,"
        f" 95 % interval {low:.3g} to {high:.3g}"
    )
    return Figure(promise, f"{what} / fault-free round of the other 3", ratio, most, "x", note)
