"""The weights of the miners' updates in the mean. They never change the pay. The rules are pure."""

import collections
import statistics
from collections.abc import Mapping

from papilio._miners.rules.seats import Update
from papilio._miners.rules.standings import Standing

_MOST = 2  # times the samples of a validator's round, or of the miner's last audited one
_LOW_ALIGNMENT = 0.25  # below it, a miner weighs less
_LEAST = 0.25  # of the usual weight; honest work on unusual data can align badly too
_LEAST_COSINE = 0.02
_LEAST_MINERS = 3


def most_weight(standing: Standing, full_round: int) -> int:
    return _MOST * max(full_round, standing.proven)


def observe(standings: Mapping[int, Standing], updates: list[Update]) -> None:
    """Compares each invitation's cosine with the median, if that is clearly positive."""
    rows = collections.defaultdict(list)
    for update in updates:
        if update.delivery.cosine:
            rows[update.serial].append(update.delivery.cosine)
    cosines = {serial: statistics.fmean(row) for serial, row in rows.items()}
    if len(cosines) < _LEAST_MINERS:
        return
    usual = statistics.median(cosines.values())
    spread = statistics.median(abs(cosine - usual) for cosine in cosines.values())
    if usual > max(_LEAST_COSINE, 1.5 * spread):
        for serial, cosine in cosines.items():
            standings[serial].on_alignment(min(max(cosine / usual, -1), 2))


def weigh(
    standings: Mapping[int, Standing], updates: list[Update], full_round: int
) -> list[Update]:
    """All ranks of an invitation share its weight. ``full_round`` has a validator's samples."""
    totals: collections.Counter[int] = collections.Counter()
    for update in updates:
        totals[update.serial] += update.samples
    known = {serial: standings.get(serial) or Standing() for serial in totals}
    caps = {serial: min(totals[serial], most_weight(known[serial], full_round)) for serial in known}
    usual = max(full_round, statistics.median_low(caps.values() or [0]))
    weighted = []
    for update in updates:
        cap = caps[update.serial]
        total = totals[update.serial]
        trust = known[update.serial].trust
        # More samples mean less noise, so a heavy update must align at least as well as the others.
        weight = min(cap, usual) * min(max(trust / _LOW_ALIGNMENT, _LEAST), 1)
        if update.delivery.cosine or len(known) < _LEAST_MINERS:  # a replay leaves no cosine
            weight += max(cap - usual, 0) * min(max(2 * trust - 1, 0), 1)
        share = -(-update.samples * max(round(weight), 1) // max(total, 1))
        weighted.append(update._replace(weight=share))
    return weighted
