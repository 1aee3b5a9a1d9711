"""Estimates how much of the members' mean progress is noise, which further members would remove.

The rules are pure. Nothing but the advice to the job's owner depends on them.
"""

import collections
import math
from collections.abc import Iterable
from typing import NamedTuple

ROUNDS = 20
_SATURATED = 0.2  # pools that began near 0.3 have still gained a third from twice the members
_LEAST_CERTAINTY = 0.05  # of a round with several hosts
_MOST = 2.0  # of a single round's estimate; updates that cancel each other would dominate


class Term(NamedTuple):
    host: int  # the ranks of a host send the same update
    weight: float
    norm: float


class NoiseShare:
    def __init__(self) -> None:
        self._rounds: collections.deque[tuple[float, float]] = collections.deque(maxlen=ROUNDS)

    def add_round(self, terms: Iterable[Term], mean_norm: float) -> None:
        weights: dict[int, float] = collections.defaultdict(float)
        lengths: dict[int, float] = collections.defaultdict(float)
        for term in terms:
            weights[term.host] += term.weight
            lengths[term.host] += term.weight * term.norm
        total = sum(weights.values())
        if not (total and 0 < mean_norm < math.inf):
            return
        concentration = sum((weight / total) ** 2 for weight in weights.values())
        ratio = math.hypot(*lengths.values()) / total / mean_norm
        # A round that one host dominates says little, and counts accordingly.
        certainty = 1 - concentration
        excess = min(max(ratio * ratio - concentration, 0), _MOST * certainty)
        self._rounds.append((excess, certainty))

    @property
    def value(self) -> float | None:
        """It is None in the first rounds, and while one host does nearly all the work."""
        certainty = sum(certainty for _, certainty in self._rounds)
        shared = sum(certainty >= _LEAST_CERTAINTY for _, certainty in self._rounds)
        if len(self._rounds) < ROUNDS or 2 * shared < ROUNDS:
            return None
        return min(1.0, sum(excess for excess, _ in self._rounds) / certainty)


def speedup(share: float) -> float:
    """Estimates the speedup from twice the members, which halve the noise. It is not a limit."""
    return 1 / (1 - share / 2)


def is_saturated(share: float | None) -> bool:
    return share is not None and share <= _SATURATED


def advice(share: float | None) -> str:
    if share is None:
        return (
            f"What more members would add is known after {ROUNDS} rounds, if several members have "
            "counted in half of them."
        )
    gain = (
        f"twice as many might make the training roughly {speedup(share) - 1:.0%} faster. Members "
        "help by averaging out the usual noise of each other's batches, which now makes up "
        f"{share:.0%} of their mean progress."
    )
    if not is_saturated(share):
        return f"More members can still help: {gain}"
    return (
        f"More members add little at present: {gain} Faster machines and links would help "
        "more than further invitations."
    )
