"""Which of the miners' updates count in a round, and with how many samples. The rules are pure."""

import math
import statistics
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from papilio._diloco.rules import spans
from papilio._diloco.rules.round_rules import BANNED, EXCLUDED, NOT_FINITE
from papilio._job.data import shard_rules
from papilio._miners.rules import influence, seats, workload
from papilio._miners.rules.lending import LONGEST_STRIDE
from papilio._miners.rules.messages import LEAST_STEPS, Part
from papilio._miners.rules.registry import Registry
from papilio._miners.rules.seats import Delivery, Seat, Update
from papilio._miners.rules.standings import ShardRanges

_FADING = 0.9  # of the best pace, with each round
_LEAD = 4  # times the samples of a validator's round, where no deal limits them
_CLEAR_COSINE = 0.2  # near convergence, honest updates disagree too
_BENCHING = (seats.SHORT, seats.OVERSIZED, seats.OUTPACED)
_BLAMELESS = (*_BENCHING, seats.STALE, seats.UNEVEN, seats.UNREADABLE, BANNED)
UNLIMITED = 1 << 40


class Limits(NamedTuple):
    """What the validators' own work allows."""

    norm: float = math.inf  # of an update with up to `steps` steps
    steps: int = 1
    full_steps: int = 1  # of a round
    samples: int = UNLIMITED  # of a validator in a full round, if the job has audits
    step_size: float = math.inf  # the mean samples of its steps on one rank
    exact: bool = False  # an item of the data is one sample
    item_size: float = 1.0  # or else its mean samples
    end: int = UNLIMITED  # of the epoch, in units
    deals: bool = False
    stops: bool = False  # a validator has left the loop
    banned: Collection[int] = ()
    round: int = 0


def is_open(registry: Registry, parts: list[Part], number: int) -> bool:
    """Whether that upload has been neither counted nor made void."""
    seat = registry.seats.get(parts[0].key)
    return seat is not None and seat.lease == parts[0].lease and number > seat.resolved


def is_valid(registry: Registry, parts: list[Part]) -> bool:
    """Whether the ranks belong to one invitation, and were dealt this data."""
    serial, position = registry.seats[parts[0].key].serial, registry.position
    for part in parts:
        seat, shards = registry.seats.get(part.key), [(one[0], one[0] + 1) for one in part.places]
        if seat is None or (seat.serial, seat.lease) != (serial, part.lease):
            return False
        used, other = (shards, part.spans) if position.shards else (part.spans, shards)
        if other or not registry.shares.holds(part.key, used):
            return False
        if any(done < position.begun.get(shard, 0) for shard, done, _ in part.places):
            return False
    return len({part.key for part in parts}) == len(parts)


def shards_of(registry: Registry, parts: list[Part]) -> ShardRanges:
    begun = registry.position.begun
    places = (place for part in parts for place in part.places)
    return [(shard, begun.get(shard, 0), done, ended) for shard, done, ended in places]


def _samples_of(registry: Registry, part: Part, limits: Limits) -> int:
    size = registry.shares.size
    read = sum(done - start for _, start, done, _ in shards_of(registry, [part]))
    items = min(read + spans.length(part.spans) * size, UNLIMITED)
    if not registry.stage.replays:
        lacks_data = limits.deals and not (part.spans or part.places)
        most = items if limits.exact or lacks_data else min(_LEAD * limits.samples, UNLIMITED)
        return max(0, min(part.samples, most))
    if not limits.exact:
        return round(items * limits.item_size)
    if any(stop >= limits.end for _, stop in part.spans):  # the last batch may be incomplete
        return min(max(part.samples, items - LONGEST_STRIDE * size, 1), items)
    return items


def _bounded(registry: Registry, delivery: Delivery, limits: Limits) -> Delivery:
    parts = [
        part._replace(samples=_samples_of(registry, part, limits) if delivery.steps > 0 else 0)
        for part in delivery.parts
    ]
    steps = min(delivery.steps, sum(part.samples for part in parts))
    return delivery._replace(parts=parts, steps=max(0, steps))


def _is_current(seat: Seat, rounds: list[int]) -> bool:
    """A miner sends an update only after the result of the previous one. The next update thus
    begins with that result, and merges one that contains the update in between."""
    pairs = zip(rounds, (seat.earliest, seat.round), strict=False)
    return all(used >= least for used, least in pairs)


def _has_dictated_steps(delivery: Delivery, limits: Limits) -> bool:
    """A replay finds the short batches of a stream by itself, because it reads them in order."""
    ends = [stop for part in delivery.parts for _, stop in part.spans]
    may_be_short = not (limits.exact and ends) or max(ends) >= limits.end
    return delivery.is_even and (delivery.has_full_steps or may_be_short)


def _flaw(registry: Registry, delivery: Delivery, limits: Limits, usual_cosine: float) -> str:
    seat = registry.seats[delivery.parts[0].key]
    if not is_valid(registry, delivery.parts):
        return seats.INVALID
    if not registry.counts(seat):
        return seats.NEWCOMER
    if any(part.key in limits.banned for part in delivery.parts):
        return BANNED
    if delivery.norm < 0:
        return NOT_FINITE
    if delivery.norm > limits.norm * max(1, min(delivery.steps, limits.full_steps) / limits.steps):
        return EXCLUDED
    if delivery.flaw or not registry.stage.replays:
        return delivery.flaw
    if delivery.steps and not delivery.norm:
        return seats.ZERO
    if delivery.steps and not _is_current(seat, delivery.rounds):
        return seats.STALE
    if usual_cosine > _CLEAR_COSINE and delivery.cosine < -usual_cosine / 2:
        return seats.OPPOSED
    free = spans.length(spans.below(registry.shares.free, limits.end))
    runs_out = limits.stops or free <= (1 if registry.position.shards else registry.most_steps)
    # An update without steps is never audited, so it must not use up any data.
    has_data = any(part.spans or part.places for part in delivery.parts)
    if delivery.steps < (int(has_data) if runs_out else LEAST_STEPS):
        return seats.SHORT
    if not (runs_out or _has_dictated_steps(delivery, limits)):
        return seats.UNEVEN
    size = sum(part.samples for part in delivery.parts) / limits.step_size / registry.ranks
    return seats.OVERSIZED * workload.is_too_large(delivery.steps, size, registry.most_steps)


def admit(
    registry: Registry, rows: Mapping[int, list[Delivery]], limits: Limits
) -> tuple[list[Update], dict[int, str]]:
    """Takes each home's deliveries. Returns those that count, and why others were refused."""
    updates: list[Update] = []
    refused: dict[int, str] = {}
    taken: set[int] = set()
    cosines = [sent.cosine for row in rows.values() for sent in row if sent.cosine]
    usual_cosine = statistics.median_high(cosines or [0.0])
    for home, one in ((home, one) for home, some in rows.items() for one in some):
        keys = [part.key for part in one.parts]
        if not is_open(registry, one.parts, one.number) or not taken.isdisjoint(keys):
            continue
        serial = registry.seats[keys[0]].serial
        one = _bounded(registry, one, limits)
        if why := _flaw(registry, one, limits, usual_cosine):
            # Data that has spoiled one member's weights could spoil the next one's. With audits,
            # only a validator may find that.
            if why in (NOT_FINITE, EXCLUDED) and not registry.stage.replays:
                _consume(registry, one.parts)
            if why not in (*_BLAMELESS, seats.NEWCOMER) and serial in registry.standings:
                registry.standings[serial].set_back(home, limits.round + 1)
            for key in dict.fromkeys(keys):
                if key in registry.seats and registry.seats[key].serial == serial:
                    registry.void(key, why)
                    registry.seats[key].benched |= why in _BENCHING
                    refused[key] = why
        else:
            updates.append(Update(home, serial, one, 0, shards_of(registry, one.parts)))
            taken.update(keys)
    # A later delivery of the same invitation may have made an earlier one void.
    valid = [one for one in updates if refused.keys().isdisjoint(p.key for p in one.delivery.parts)]
    if registry.stage.replays:
        influence.observe(registry.standings, valid)
    return influence.weigh(registry.standings, valid, limits.samples), refused


def _consume(registry: Registry, parts: list[Part]) -> None:
    for part in parts:
        ended = [(shard, shard + 1) for shard, _, ends in part.places if ends]
        registry.shares.consume(part.key, part.spans + ended)
        registry.seats[part.key].pace = spans.length(part.spans + ended)
        for shard, done, ends in part.places:
            shard_rules.commit(registry.position, shard, shard_rules.Place(done, ends))


def commit(registry: Registry, updates: Iterable[Update], round: int, best: int) -> None:
    """These updates are in the outer weights. ``best`` is the most samples of a validator."""
    for update in updates:
        _consume(registry, update.delivery.parts)
        registry.seats[update.key].resolved = update.delivery.number
        if registry.stage.replays:
            registry.standings[update.serial].pending += update.samples
            registry.standings[update.serial].calls = 0
        for part in update.delivery.parts:
            seat = registry.seats[part.key]
            seat.earliest = max(seat.earliest, seat.round)
            seat.round, seat.samples, seat.why, seat.dry = round, part.samples, "", False
            seat.version, seat.delivered = registry.tick(), seat.delivered + part.samples
            best = max(best, min(part.samples, update.weight))
    registry.best = max(best, _FADING * registry.best)
