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
    if torch.compiler.is_compiling() or module not in _watched:
        return
    if (stragglers := _watched[module]()) and torch.is_grad_enabled():
        stragglers.begin_step()
    elif stragglers:
        stragglers.excuse()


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
        self._busy_timeout = 0.0 if self._group.option("mode") == "bounded" else busy_timeout
        self._is_excused = False
        self._in_script = False  # the loop's body is running, and not the job
        self._model: torch.nn.Module | None = None
        self._was_training = False  # the model's mode in the latest step
        self._handles: list = []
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

    def watch(self, model: torch.nn.Module, optimizers: list) -> None:
        """A rank that evaluates or saves between two steps is busy for a reason. These signs of it
        need no hook on the model, which would stay in its copies and in stored files."""
        self._model = model
        self._membership.on_leading = self.excuse
        self._membership.watch.on_look = self._excuse_evaluation
        hooked = (one for one in optimizers if hasattr(one, "register_state_dict_pre_hook"))
        self._handles = [one.register_state_dict_pre_hook(self.excuse) for one in hooked]

    def close(self) -> None:
        self._follows = False
        while self._handles:
            self._handles.pop().remove()

    def begin_iteration(self) -> None:
        self._in_script = True

    def end_iteration(self) -> None:
        self._in_script = False

    def excuse(self, *_: Any) -> None:
        """The others wait up to ``busy_timeout`` for this rank's next step. Any thread."""
        if self._follows and self._in_script and not self._is_excused and self._group.is_member:
            self._is_excused = True
            self._group.excuse(self._busy_timeout)

    def _excuse_evaluation(self) -> None:
        if self._was_training and self._model is not None and not self._model.training:
            self.excuse()

    def begin_step(self) -> None:
        self._was_training = self._model is not None and self._model.training
        if self._is_excused:  # the others have a head start of one step
            self._is_excused = False
            self._group.excuse(min(self._busy_timeout, self._patience + self._period))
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
