"""Carries the bans of ``papilio.ban()`` into a new view, whose blacklist starts empty."""

import json
import math
from collections.abc import Iterable

from papilio._backend.group.group import Group

Bans = dict[int, int]  # the remaining milliseconds, by rank
_UNTIL_UNBAN = 2**62
_BITS = 52  # that a float64 holds exactly


class _Banning:
    """Marks a group in which the program has banned a rank."""


def impose(group: Group, rank: int, reason: str, seconds: float | None) -> None:
    group.keep(_Banning, _Banning())
    group.ban(rank, reason, seconds)


def current(group: Group) -> Bans:
    bans = group.bans().items()
    return {rank: _UNTIL_UNBAN if left is None else math.ceil(left * 1000) for rank, left in bans}


def restore(group: Group, bans: Bans) -> None:
    for rank, left in bans.items():
        if left > 0:
            seconds = None if left == _UNTIL_UNBAN else left / 1000
            impose(group, rank, "the ban continues in the new view", seconds)


def longest(group: Group, own: Bans) -> Bans:
    """A collective. Returns the longest term that any validator has for each rank."""
    text = b"" if group.rank in group.miners() else json.dumps(list(own.items())).encode()
    texts = group.gather_bytes(text, limit=0).validators.values()
    return dict(sorted((rank, left) for one in texts for rank, left in json.loads(one or "[]")))


def as_words(group: Group) -> list[float]:
    """The banned ranks as a bit mask, for a gather."""
    return to_words(group.bans() if group.find(_Banning) else (), group.size)


def to_words(ranks: Iterable[int], size: int) -> list[float]:
    words = [0.0] * math.ceil(size / _BITS)
    for rank in ranks:
        words[rank // _BITS] += 1 << rank % _BITS
    return words


def from_words(masks: Iterable[list[float]]) -> set[int]:
    words = {(index, int(word)) for mask in masks for index, word in enumerate(mask) if word}
    return {index * _BITS + bit for index, word in words for bit in range(_BITS) if word >> bit & 1}
