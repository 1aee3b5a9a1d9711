"""The outer step and the length of the next round. The rules are pure, so all members agree."""

import collections
import math
import statistics
from collections.abc import Iterable, Mapping

from papilio._diloco.records import Rule, Step, Totals

SHORTEST = 10  # steps of an automatic round; the inner optimizer needs a few to adapt
_WARM_UP = 10  # rounds
_MOST_MOMENTUM = 0.9
_HALF_MOMENTUM = 5  # steps of a round whose momentum is at most a half
_WISHES = 3  # whose median is the length of an automatic round
_HEADROOM = 2  # a transfer takes at most half a round
_HEADROOM_WHEN_WAITING = 10  # without overlap, the transfer is lost time


def machines(samples: Mapping[int, float], hosts: Mapping[int, int]) -> float:
    """The size of the pool, in units of its largest contributor. The ranks of a host share their
    gradients, so together they are one contributor."""
    of_host: dict[int, float] = collections.defaultdict(float)
    for rank, count in samples.items():
        of_host[hosts[rank]] += count
    largest = max(of_host.values(), default=0)
    return math.fsum(of_host.values()) / largest if largest else 1.0


def next_step(rule: Rule, totals: Totals, pool: float, steps: int) -> Step:
    """For a round in which the fastest member that counts has made so many steps.

    The mean of n machines has 1/sqrt(n) of the noise of one, so the momentum lengthens a steady
    direction by sqrt(n). A round that was cut short applies only its share of the look-ahead,
    because the members had no time to correct it. Short rounds also limit the momentum, because
    the inner optimizer's own momentum then lags by whole rounds, and the weights would oscillate.
    """
    if rule.outer_lr is not None:
        return Step(rule.outer_lr, rule.outer_momentum)
    totals.full_round = min(max(totals.full_round, steps), every(rule, totals))
    most = min(_MOST_MOMENTUM, totals.full_round / (totals.full_round + _HALF_MOMENTUM))
    momentum = min(1, totals.rounds / _WARM_UP) * min(most, 1 - 1 / math.sqrt(pool))
    return Step(min(1, steps / max(totals.full_round, 1)), momentum)


def every(rule: Rule, totals: Totals) -> int:
    """The steps after which a member starts the next round."""
    return statistics.median_high(totals.wishes) if rule.adapts and totals.wishes else rule.every


def carried(speed: float, busy: float, overlap: bool) -> int:
    """The shortest round, if a round's work takes ``busy`` seconds and the fastest member makes
    ``speed`` steps per second."""
    return math.ceil((_HEADROOM if overlap else _HEADROOM_WHEN_WAITING) * busy * speed)


def adapt(rule: Rule, totals: Totals, wishes: Iterable[int]) -> float:
    """Takes the validators' ``carried()``, which is 0 where the last round says nothing.

    Returns by which factor the rounds are now longer than they have ever been.
    """
    longest = max(totals.longest_every, rule.every)
    if rule.adapts and (wish := max(wishes)):
        totals.wishes = [*totals.wishes, max(wish, rule.every)][-_WISHES:]
    totals.longest_every = max(longest, every(rule, totals))
    return totals.longest_every / longest
