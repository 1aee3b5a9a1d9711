"""Measures steps for the rules of csrc/fault/membership/stragglers.hpp, and applies the result."""

import time
import weakref
from typing import Any

import torch

from papilio import _native
from papilio._job.checks.gradients import Gradients
from papilio._membership.membership import Membership

_COMPILING_STEPS = 2  # delays in the first steps are no sign of a slow rank
_EVICTION = 5  # patiences, the longest that a group takes to decide
# The hook is a plain function, so that a module that has it can still be copied and pickled.
# Stored modules refer to it by its name, so it must stay in this file.
_watched: weakref.WeakKeyDictionary = weakref.WeakKeyDictionary()


def _before_forward(module: torch.nn.Module, _: Any) -> None:
    if torch.compiler.is_compiling() or not torch.is_grad_enabled() or module not in _watched:
        return
    if stragglers := _watched[module]():
        stragglers.begin_step()


class Stragglers:
    def __init__(self, membership: Membership, gradients: Gradients, busy_timeout: float) -> None:
        self.too_slow = False  # this rank should leave
        self._follows = False
        self._membership = membership
        self._group = membership.group
        self._gradients = gradients
        self._patience = self._group.option("patience")
        # A rank of a sharded replica is often late only because it waits in another group, so it
        # gets time for that group's evictions, and no shorter limit within a step.
        self._sharded = membership.layout.sharded
        busy_timeout += _EVICTION * self._patience if self._sharded else 0
        self._limit = _native.load().BusyLimit(self._group.settings, busy_timeout)
        self._pace = _native.load().Pace(self._group.settings)
        self._stalls = (0, 0.0)  # a view, and its count
        self._step = 0
        self._period = 0.0
        membership.patient_limit = self._limit.at(0, False)
        self.restart_clock()

    def follow(self, wrappers: list | None) -> None:
        """A job-driven loop begins with these DDP modules, or it ends (None)."""
        self._follows = wrappers is not None and not self._sharded
        for ddp in wrappers or []:
            if ddp not in _watched:
                ddp.register_forward_pre_hook(_before_forward)
            _watched[ddp] = weakref.ref(self)
        self._membership.be_patient()

    def begin_step(self) -> None:
        # An evicted rank needs the store to come back.
        if self._follows and self._membership.watch.reachable:
            self._membership.limit_waits(self._limit.at(self._step, True))

    def _waited(self) -> float:
        return _native.load().seconds_waited() + (0 if self._sharded else self._gradients.waited)

    def restart_clock(self) -> None:
        self._began, self._waited_before = time.perf_counter(), self._waited()

    def take_busy_time(self) -> float:
        """The seconds since the last call in which this rank did not wait for the others."""
        self._period = time.perf_counter() - self._began
        busy = self._period - (self._waited() - self._waited_before)
        self.restart_clock()
        return max(busy, 0.0)

    def compare(self, busy: dict[int, float]) -> None:
        layout = self._membership.layout
        busy = {first: max(times) for first, times in layout.by_replica(busy).items()}
        own = busy.pop(layout.replica_of[self._membership.rank][0])
        slow = self._pace.on_step(self._period, own, list(busy.values()))
        self.too_slow = slow and self._membership.watch.reachable

    def count_stalls(self) -> None:
        """Call it after each step of a loop that counts for itself."""
        self._step += 1
        if time.perf_counter() - self._began > self._patience and not self._sharded:
            stalls = (self._group.generation, self._group.stats().get("stalls", 0))
            if stalls[1] and stalls != self._stalls and self._step > _COMPILING_STEPS:
                self._limit.on_stall(self._step)
            self._stalls = stalls
        self.restart_clock()
        self._membership.patient_limit = self._limit.at(self._step, False)
        self._membership.be_patient()
