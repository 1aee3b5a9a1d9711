"""Undoes a step of the schedulers.

The code at the top of an epoch runs again when a job resumes in the middle of that epoch, and may
step a scheduler a second time. The job also holds a schedule back while ranks are absent.
"""

import contextlib
import functools
from collections.abc import Collection, Iterator
from typing import Any

from torch.optim.lr_scheduler import LRScheduler

from papilio._state.replica import Replica
from papilio._state.snapshot import unpack

_SCHEDULED = ("lr", "momentum", "betas")  # the values of a parameter group that schedulers set


def schedulers_of(replica: Replica) -> dict[str, LRScheduler]:
    """Accelerate wraps a scheduler."""
    things = {name: getattr(thing, "scheduler", thing) for name, thing in replica.things.items()}
    return {name: thing for name, thing in things.items() if isinstance(thing, LRScheduler)}


@functools.cache
def _without_step(kind: type) -> type:
    return type(kind.__name__, (kind,), {"step": lambda *_, **__: None})


@contextlib.contextmanager
def without_steps(replica: Replica) -> Iterator[None]:
    """The schedulers ignore ``step()``. Undoing it is too late for one that raises at its end."""
    schedulers = list(schedulers_of(replica).values())
    kinds = list(map(type, schedulers))
    for scheduler, kind in zip(schedulers, kinds, strict=True):
        scheduler.__class__ = _without_step(kind)  # an attribute would enter its state_dict()
    try:
        yield
    finally:
        for scheduler, kind in zip(schedulers, kinds, strict=True):
            scheduler.__class__ = kind


class HeldSchedule:
    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._schedulers: dict[str, LRScheduler] = {}
        self._schedule: bytes | None = None

    def _groups(self) -> list[dict]:
        return [group for one in self._replica.optimizers for group in one.param_groups]

    def _rates(self) -> list[dict[str, Any]]:
        return [{key: group[key] for key in _SCHEDULED if key in group} for group in self._groups()]

    def hold(self, names: Collection[str] | None = None) -> None:
        """Remembers the state of these schedulers, or of all."""
        schedulers = schedulers_of(self._replica).items()
        self._schedulers = {n: one for n, one in schedulers if names is None or n in names}
        self._schedule = self._replica.snapshot(self._schedulers, rates=self._rates()).pack()

    def release(self) -> None:
        self._schedule = None

    def restore(self) -> None:
        if self._schedule is not None:
            held, self._schedule = unpack(self._schedule), None
            self._replica.load(held, self._schedulers, "the checkpoint")
            for group, rates in zip(self._groups(), held.get("rates", self._rates()), strict=False):
                group.update(rates)
