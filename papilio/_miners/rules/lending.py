"""How much data each miner gets. The rules are pure.

Nobody waits for a miner to give units back, so it gets what it needs for about two rounds, and
ever smaller amounts towards the end of the epoch.
"""

import bisect
import itertools
import statistics
from collections.abc import Collection
from typing import NamedTuple

from papilio._diloco.rules.meeting_rules import Waits
from papilio._diloco.rules.shares import ENDLESS, Shares
from papilio._miners.rules.messages import LEAST_STEPS, Report
from papilio._miners.rules.registry import Registry
from papilio._miners.rules.seats import Seat

TRIAL_STEPS = 8
AHEAD = 4  # rounds for which a miner may hold data
LONGEST_STRIDE = 64  # units


class Terms(NamedTuple):
    round: int
    steps: int  # of a round: `every`, or the most that a validator has had
    banned: Collection[int]
    is_over: bool = False  # no validator will train again, so none could audit further work


class _Supply:
    """Counts the free units below an end without a pass over all of them for each miner."""

    def __init__(self, shares: Shares) -> None:
        self._shares, self._lent = shares, 0
        self._free = shares.free[:]
        self._sums = [0, *itertools.accumulate(stop - start for start, stop in shares.free)]

    def below(self, end: int) -> int:
        count = bisect.bisect_left(self._free, (end, 0))
        beyond = max(self._free[count - 1][1] - end, 0) if count else 0
        return max(self._sums[count] - beyond - self._lent, 0)

    def lend(self, key: int, count: int) -> None:
        self._shares.lend(key, count)
        self._lent += count


def _stride(registry: Registry, report: Report) -> int:
    return 1 if registry.position.shards else max(1, min(report.stride, LONGEST_STRIDE))


def _hungry(registry: Registry, terms: Terms) -> list[tuple[int, Seat, Report]]:
    """Those who wait come first."""
    found = [
        (key, seat, report)
        for key, report in registry.reports.items()
        if report.hungry == (seat := registry.seats[key]).dealt and report.waits != Waits.FOR_END
        if not (seat.benched or seat.trial or key in registry.on_trial or key in terms.banned)
        if registry.counts(seat) or registry.may_try(seat.serial, terms.round)
    ]
    return sorted(found, key=lambda one: not one[2].waits)


def _wish(registry: Registry, terms: Terms, seat: Seat, report: Report) -> int:
    stride = _stride(registry, report)
    if not registry.counts(seat):
        strides = min(TRIAL_STEPS, LONGEST_STRIDE // stride)
        return 1 if registry.position.shards else strides * stride
    if seat.pace and seat.granted_in != terms.round:
        return -(-2 * seat.pace // stride) * stride
    least = 2 * LEAST_STEPS if registry.stage.replays else 1  # it gets none during a round
    first = 1 if registry.position.shards else max(least, terms.steps // 4) * stride
    return 2 * seat.grant or first


def is_scarce(registry: Registry, terms: Terms) -> bool:
    """Whether the free data is too little for the miners, so that validators should hold less."""
    hungry = _hungry(registry, terms)
    wanted = sum(_wish(registry, terms, seat, report) for _, seat, report in hungry)
    return _Supply(registry.shares).below(ENDLESS) < wanted


def lend(registry: Registry, terms: Terms, starves: bool) -> list[int]:
    """``starves`` says that a validator has no data. Returns the miners that can only continue
    after a round, because they hold too many units that have not counted yet.

    The end that a miner reports limits only what that miner gets.
    """
    shares = registry.shares
    hungry = _hungry(registry, terms)
    blocked: list[int] = []
    if not hungry and not starves:
        return blocked
    supply, demand = _Supply(shares), sum(seat.grant for seat in registry.seats.values())
    typical = statistics.median_low([one.pace for one in registry.seats.values()] or [0])
    for key, seat, report in (one for one in hungry if registry.counts(one[1])):
        stride = _stride(registry, report)
        free = 0 if terms.is_over else supply.below(report.end)
        usual = 2 if registry.position.shards else max(terms.steps, LEAST_STEPS) * stride
        most = AHEAD * max(usual, 2 * typical)
        wish = min(_wish(registry, terms, seat, report), most)
        count = min(wish, most - shares.count(key))
        if free < 2 * (everybody := demand + wish):
            least = stride if report.waits or not registry.position.shards else 0
            count = min(count, max(least, wish * free // (2 * everybody)))
        if (count := min(count - count % stride, free)) > 0:
            _grant(registry, supply, key, count)
            seat.grant, seat.granted_in = wish, terms.round
        elif report.waits:
            starves |= not supply.below(ENDLESS)
            if free and report.unsent and key in registry.ready:
                blocked.append(key)
            if not seat.dry:
                seat.dry, seat.version = True, registry.tick()
    _arrange_trials(registry, terms, hungry, starves or terms.is_over)
    return blocked


def _arrange_trials(
    registry: Registry, terms: Terms, hungry: list[tuple[int, Seat, Report]], starves: bool
) -> None:
    """A trial does not count, so it only borrows data that nobody else needs."""
    if starves:
        for key in [key for key, seat in registry.seats.items() if seat.trial]:
            registry.void(key, "")
        return
    supply = _Supply(registry.shares)
    for key, seat, report in (one for one in hungry if not registry.counts(one[1])):
        count = _wish(registry, terms, seat, report)
        if supply.below(report.end) >= count:
            registry.void(key, "")
            _grant(registry, supply, key, count)
            seat.trial = True


def _grant(registry: Registry, supply: _Supply, key: int, count: int) -> None:
    supply.lend(key, count)
    seat = registry.seats[key]
    seat.version = seat.dealt = registry.tick()
    seat.dry = False
