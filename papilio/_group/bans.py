"""Carries the bans of ``papilio.ban()`` into a new view, whose blacklist starts empty."""

import math
from collections.abc import Iterable
from typing import Any

from papilio._api import _banning

Bans = dict[int, int]  # the remaining milliseconds, by rank
_UNTIL_UNBAN = 2**62
_BITS = 52  # that a float64 holds exactly


def current(backend: Any) -> Bans:
    bans = {}
    for entry in backend._blacklist():
        if entry["reason"] == "manual":
            left = entry["expires_in"]
            bans[entry["rank"]] = _UNTIL_UNBAN if left is None else math.ceil(left * 1000)
    return bans


def restore(backend: Any, bans: Bans) -> None:
    for rank, left in bans.items():
        if left > 0:
            seconds = None if left == _UNTIL_UNBAN else left / 1000
            _banning.add(backend._number)
            backend._ban(rank, "the ban continues in the new view", seconds)


def as_words(backend: Any) -> list[float]:
    """The banned ranks as a bit mask, for a gather."""
    return to_words(current(backend) if backend._number in _banning else (), backend.size())


def to_words(ranks: Iterable[int], size: int) -> list[float]:
    words = [0.0] * math.ceil(size / _BITS)
    for rank in ranks:
        words[rank // _BITS] += 1 << rank % _BITS
    return words


def from_words(masks: Iterable[list[float]]) -> set[int]:
    words = {(index, int(word)) for mask in masks for index, word in enumerate(mask) if word}
    return {index * _BITS + bit for index, word in words for bit in range(_BITS) if word >> bit & 1}
