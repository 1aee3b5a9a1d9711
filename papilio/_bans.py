"""Carries the bans of ``papilio.ban()`` into a new view, whose blacklist starts empty."""

import math
from typing import Any

Bans = dict[int, int]  # the remaining milliseconds, by rank
_UNTIL_UNBAN = 2**62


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
            backend._ban(rank, "the ban continues in the new view", seconds)
