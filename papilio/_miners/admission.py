"""Which of the miners' updates count in a round, and with how many samples. The rules are pure."""

import math
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from papilio._diloco import spans
from papilio._diloco.round_rules import BANNED, EXCLUDED, NOT_FINITE
from papilio._miners import seats
from papilio._miners.messages import Part
from papilio._miners.registry import Registry
from papilio._miners.seats import Delivery, Update
from papilio._replication import shard_rules

_FADING = 0.9  # of the best pace, with each round
UNLIMITED = 1 << 40


class Limits(NamedTuple):
    """What the validators' own work allows."""

    norm: float = math.inf  # of an update with up to `steps` steps
    steps: int = 1
    exact: bool = False  # an item of the data is one sample
    samples: int = UNLIMITED  # of one rank, where no deal limits them
    deals: bool = False
    banned: Collection[int] = ()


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


def shards_of(registry: Registry, parts: list[Part]) -> list[tuple[int, int, int, bool]]:
    begun = registry.position.begun
    places = (place for part in parts for place in part.places)
    return [(shard, begun.get(shard, 0), done, ended) for shard, done, ended in places]


def _bounded(registry: Registry, part: Part, limits: Limits, steps: int) -> Part:
    most = UNLIMITED if registry.stage.replays else limits.samples  # a replay counts them
    if limits.exact:
        read = sum(done - start for _, start, done, _ in shards_of(registry, [part]))
        most = min(read + spans.length(part.spans) * registry.shares.size, UNLIMITED)
    elif limits.deals and not (part.spans or part.places):
        most = 0
    return part._replace(samples=max(0, min(part.samples, most)) if steps > 0 else 0)


def _flaw(registry: Registry, one: Delivery, limits: Limits) -> str:
    if not is_valid(registry, one.parts):
        return seats.INVALID
    if not registry.counts(registry.seats[one.parts[0].key]):
        return seats.NEWCOMER
    if any(part.key in limits.banned for part in one.parts):
        return BANNED
    if one.norm < 0:
        return NOT_FINITE
    if one.norm > limits.norm * max(1, one.steps / limits.steps):
        return EXCLUDED
    if registry.stage.replays and not one.norm and (one.steps or one.parts[0].spans):
        return seats.ZERO
    return one.flaw


def admit(
    registry: Registry, rows: Mapping[int, list[Delivery]], limits: Limits
) -> tuple[list[Update], dict[int, str]]:
    """Takes each home's deliveries. Returns those that count, and why others were refused."""
    updates: list[Update] = []
    refused: dict[int, str] = {}
    taken: set[int] = set()
    for home, one in ((home, one) for home, some in rows.items() for one in some):
        keys = [part.key for part in one.parts]
        if not is_open(registry, one.parts, one.number) or not taken.isdisjoint(keys):
            continue
        serial = registry.seats[keys[0]].serial
        if why := _flaw(registry, one, limits):
            # Data that has spoiled one member's weights could spoil the next one's. With audits,
            # only a validator may find that.
            if why in (NOT_FINITE, EXCLUDED) and not registry.stage.replays:
                _consume(registry, one.parts)
            if why not in (seats.STALE, BANNED) and serial in registry.standings:
                registry.standings[serial].admitted = False
            for key in dict.fromkeys(keys):
                if key in registry.seats and registry.seats[key].serial == serial:
                    registry.void(key, why)
                    refused[key] = why
        else:
            parts = [_bounded(registry, part, limits, one.steps) for part in one.parts]
            most = UNLIMITED if limits.exact and not registry.position.shards else limits.samples
            weight = sum(min(part.samples, most) for part in parts)
            steps = max(0, min(one.steps, weight))
            bounded = one._replace(parts=parts, steps=steps)
            updates.append(Update(home, serial, bounded, weight, shards_of(registry, parts)))
            taken.update(keys)
    # A later delivery of the same invitation may have made an earlier one void.
    valid = [one for one in updates if refused.keys().isdisjoint(p.key for p in one.delivery.parts)]
    return valid, refused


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
        for part in update.delivery.parts:
            seat = registry.seats[part.key]
            seat.round, seat.samples, seat.why, seat.dry = round, part.samples, "", False
            seat.version, seat.delivered = registry.tick(), seat.delivered + part.samples
            best = max(best, min(part.samples, update.weight))
    registry.best = max(best, _FADING * registry.best)
