"""Decides when a job on the internet measures its links again, which costs two seconds."""

import math
import time
from typing import NamedTuple

from papilio._membership.membership import Membership

_LOOK = 5.0  # seconds between two decisions, roughly
_AFTER_CHANGE = 20.0  # seconds between measurements at least, if the members have changed
_AFTER_SLOWDOWN = 60.0  # the same if steps have become slower
_ANYWAY = 300.0  # paced links would never show that they have become faster
_SLOWDOWN = 1.5


class _Wish(NamedTuple):
    measure: bool
    steps: float  # until the next decision


class Planner:
    """All members call it at the same boundaries. They count steps, because clocks differ."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._group = membership.group
        self._measured = self._looked = time.monotonic()
        self._changed = False
        self._usual = math.inf  # the duration of a step after the last measurement
        self._steps = self._left = 1
        self._planned = bool(self._group.link_plan())

    def on_view(self) -> None:
        self._planned = bool(self._group.link_plan())
        self._changed, self._looked = True, time.monotonic()
        self._steps = self._left = 1

    def on_boundary(self) -> bool:
        """Sometimes a collective. Returns True if it has measured."""
        self._left -= 1
        if not self._planned or self._left > 0:
            return False
        now = time.monotonic()
        step = (now - self._looked) / self._steps
        steps = min(2 * self._steps, _LOOK / max(step, 1e-3))
        rows = self._membership.gather(_Wish(self._is_due(now, step), steps)).validators.values()
        due = self._membership.joined and any(one.measure for one in rows)
        self._steps = self._left = int(max(1, min(one.steps for one in rows)))
        if due:
            self._group.measure_links()
            self._measured, self._changed, self._usual = time.monotonic(), False, math.inf
        elif math.isinf(self._usual) and now - self._measured > _LOOK:
            self._usual = step
        self._looked = time.monotonic()
        return due

    def _is_due(self, now: float, step: float) -> bool:
        age = now - self._measured
        if self._changed:
            return age > _AFTER_CHANGE
        return age > (_AFTER_SLOWDOWN if step > _SLOWDOWN * self._usual else _ANYWAY)
