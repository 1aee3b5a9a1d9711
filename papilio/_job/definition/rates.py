"""Applies the optimizer's numbers that the script has changed since the checkpoint was written.

A schedule keeps its progress, and continues as if it had begun with the new rate. The job's
definition shows whether the script has changed. The optimizer's state cannot show that, because
schedulers and scripts change it as they train.
"""

import bisect
import math
import numbers
import re
import warnings
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch
from torch.optim.lr_scheduler import CyclicLR, LRScheduler, ReduceLROnPlateau, SequentialLR

from papilio._job.definition.definition_rules import Fields, Misfit, group_name, optimizer_name
from papilio._state import companions
from papilio._state.replica import Replica

_RATE = re.compile("lr|rate|eta_|base|peak")  # in the names under which schedulers keep rates
_ROUNDING = 2e-5  # of the numbers in a definition
SET_LATER = "Restore that value, and set a new one after you have created the job"


def text_of(value: Any) -> str | None:
    """Of numbers only, because switches such as ``fused`` depend on the device. They are rounded,
    because math libraries differ in the last digits."""
    items = value if isinstance(value, tuple | list) else [value]
    items = [one.item() if torch.is_tensor(one) and one.numel() == 1 else one for one in items]
    if not all(isinstance(one, numbers.Real) and not isinstance(one, bool) for one in items):
        return None
    return ", ".join(f"{float(one):.6g}" for one in items) or None


def numbers_of(values: dict[str, Any], owner: str) -> Fields:
    texts = {key: text_of(values[key]) for key in values if not key.startswith(("_", "params"))}
    return {f"{key} of {owner}": text for key, text in texts.items() if text is not None}


class _Slot(NamedTuple):
    """A place that holds a rate."""

    holder: Any
    key: str | int

    def get(self) -> float:
        return float(self.holder[self.key])

    def set(self, value: float) -> None:
        if torch.is_tensor(self.holder[self.key]):
            self.holder[self.key].fill_(value)
        else:
            self.holder[self.key] = value


def _is_close(first: float, second: float) -> bool:
    return math.isclose(first, second, rel_tol=_ROUNDING)


def _nested(scheduler: Any, only_active: bool) -> Iterator[Any]:
    scheduler = getattr(scheduler, "scheduler", scheduler)  # Accelerate wraps it
    yield scheduler
    parts = getattr(scheduler, "_schedulers", [])
    if only_active and isinstance(scheduler, SequentialLR):
        parts = [parts[bisect.bisect_right(scheduler._milestones, scheduler.last_epoch)]]
    for part in parts:
        yield from _nested(part, only_active)


def schedules_of(replica: Replica) -> Fields:
    """The arguments of the schedulers that have not stepped yet."""
    fields: Fields = {}
    for name, thing in replica.things.items():
        for index, part in enumerate(_nested(thing, only_active=False)):
            if isinstance(part, LRScheduler) and getattr(part, "last_epoch", 1) <= 0:
                own = vars(part) | ({} if name in replica.per_rank else {"base_lrs": None})
                own["milestones"] = sorted(own.get("milestones") or own.get("_milestones", ()))
                own["phases"] = [phase["end_step"] for phase in own.get("_schedule_phases", ())]
                fields |= numbers_of(own, f"part {index} of {name}" if index else name)
    return fields


class _GroupRates:
    """The rates of one parameter group. Create it before the checkpoint is loaded."""

    def __init__(self, replica: Replica, optimizer_index: int, index: int) -> None:
        self._replica = replica
        self._optimizer = replica.optimizers[optimizer_index]
        self._optimizer_name = optimizer_name(optimizer_index)
        self._index = index
        self._name = group_name(index, self._optimizer_name)
        self._of_script = self._values()
        group = self._optimizer.param_groups[index]
        self._arguments = {k: v.clone() if torch.is_tensor(v) else v for k, v in group.items()}
        self._loaded: dict[tuple[int, str], float] = {}
        self._rates: tuple[float, float] | None = None
        self._old_floor = 0.0

    def _schedulers(self, only_active: bool = False) -> list[Any]:
        return [
            scheduler
            for name, thing in self._replica.things.items()
            if name not in self._replica.per_rank and companions.is_scheduler(thing)
            for scheduler in _nested(thing, only_active)
            if companions.innermost(scheduler) is self._optimizer
        ]

    def _slots(self) -> dict[tuple[int, str], _Slot]:
        """By the holder's number, which is 0 for the group itself, and the name."""
        groups = self._optimizer.param_groups
        if self._index >= len(groups):
            return {}
        slots = {}
        attributes = [getattr(scheduler, "__dict__", {}) for scheduler in self._schedulers()]
        for number, holder in enumerate([groups[self._index], *attributes]):
            for name in (key for key in holder if _RATE.search(str(key))):
                is_per_group = isinstance(holder[name], list) and len(holder[name]) == len(groups)
                slot = _Slot(holder[name], self._index) if is_per_group else _Slot(holder, name)
                value = slot.holder[slot.key]
                if isinstance(value, int | float) or (torch.is_tensor(value) and not value.dim()):
                    slots[number, name] = slot
        return slots

    def _values(self) -> dict[tuple[int, str], float]:
        return {place: slot.get() for place, slot in self._slots().items()}

    def _floor(self) -> float:
        """The rate that a cosine schedule approaches."""
        floors = (getattr(part, "eta_min", 0.0) for part in self._schedulers(only_active=True))
        return max(floors, default=0.0)

    def _edit(self, stored: Fields, current: Fields, *keys: str) -> tuple[str, str] | None:
        # The groups of an optimizer that begins with a state, as Adagrad does, are not described.
        names = [f"{key} of {one}" for one in (self._name, self._optimizer_name) for key in keys]
        old, new = (next(filter(None, map(one.get, names)), "") for one in (stored, current))
        return (old, new) if old and new and old != new else None

    def _change(self, stored: Fields, current: Fields) -> tuple[float, float] | None:
        """The old and the new rate at the beginning of the schedule."""
        loaded = self._values()
        start = (0, "initial_lr")
        if {start, (0, "max_lr")} <= loaded.keys() and f"initial_lr of {self._name}" not in current:
            # OneCycleLR sets the rates itself, and the script creates it after the job.
            old = loaded[start]
            new = self._of_script.get(start, old)
            return None if _is_close(old, new) else (old, new)
        texts = self._edit(stored, current, "initial_lr", "lr")
        if not texts or (0, "lr") not in loaded:
            return None
        before, after = map(float, texts)
        exact = (rate for rate in self._of_script.values() if _is_close(rate, after))
        if f"lr of {self._name}" in current:
            return loaded.get(start, before), next(exact, after)
        return next(((loaded.get(start, before), rate) for rate in exact), None)

    def plan(self, stored: Fields, current: Fields) -> None:
        """Takes the settings of the checkpoint, which has been loaded, and those of the script."""
        self._rates = self._change(stored, current)
        self._loaded = self._values()
        self._old_floor = self._floor()
        for key in sorted(self._arguments.keys() - {"lr", "initial_lr"}):
            if texts := self._edit(stored, current, key):
                self._optimizer.param_groups[self._index][key] = self._arguments[key]
                self._report(key, *texts)

    def _report(self, name: str, old: str, new: str) -> None:
        since = f"which applies from step {self._replica.position.step}"
        self._replica.say_once(f"the script has changed {name} from {old} to {new}, {since}")

    def apply(self) -> set[str]:
        """Returns the names of the values that follow the script now."""
        if self._rates is None:
            return set()
        old, new = self._rates
        slots = self._slots()
        if not old and self._schedulers():
            raise Misfit(f"the schedule of {self._name} began at a rate of 0. {SET_LATER}")
        applied = {"lr", "initial_lr"}
        for place, value in self._of_script.items():
            # Other rates, such as a peak or a minimum, may derive from the changed one.
            if self._loaded.get(place) and _is_close(value * old, self._loaded[place] * new):
                slots[place].set(value)
                applied.add(place[1])
        if (0, "initial_lr") in slots:
            slots[0, "initial_lr"].set(new)
        self._report("the learning rate", f"{old:g}", f"{new:g}")
        return applied

    def continue_schedule(self) -> None:
        """A group whose own rate is the same may share a minimum that has changed."""
        if self._rates is None and self._floor() == self._old_floor:
            return
        start = self._loaded.get((0, "initial_lr"), 0.0)
        rate = self._current_rate(*(self._rates or (start, start)))
        for (number, name), slot in self._slots().items():
            if (number, name) == (0, "lr") or name == "_last_lr":
                slot.set(rate)

    def _current_rate(self, old: float, new: float) -> float:
        rate = self._loaded[0, "lr"]
        if rate == old or _is_close(old, self._old_floor):
            return new
        progress = (rate - self._old_floor) / (old - self._old_floor)
        rate = self._floor() + progress * (new - self._floor())
        for scheduler in self._schedulers(only_active=True):
            if isinstance(scheduler, ReduceLROnPlateau):
                rate = max(rate, min(new, scheduler.min_lrs[self._index]))
            elif isinstance(scheduler, CyclicLR):
                with warnings.catch_warnings():
                    warnings.simplefilter("ignore")  # torch expects only step() to call it
                    rate = float(scheduler.get_lr()[self._index])
        return rate


class ScriptRates:
    """The rates of all groups. Create it before the checkpoint is loaded."""

    def __init__(self, replica: Replica) -> None:
        self._groups = [
            _GroupRates(replica, optimizer_index, index)
            for optimizer_index, optimizer in enumerate(replica.optimizers)
            for index in range(len(optimizer.param_groups))
        ]

    def apply(self, stored: Fields, current: Fields) -> set[str]:
        """Returns the names of the values that follow the script now."""
        for group in self._groups:  # they share their schedulers, so all read before any writes
            group.plan(stored, current)
        applied = {name for group in self._groups for name in group.apply()}
        for group in self._groups:
            group.continue_schedule()
        return applied
