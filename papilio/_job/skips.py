"""Notices that the script leaves out a batch or a whole step of ``job.batches()``."""

import dis
import inspect
import sys
from collections.abc import Callable, Mapping
from types import FrameType

import torch

from papilio import _fsdp_compat
from papilio._job.checks.step_rules import TOO_LATE, Skip, cost_of_skips
from papilio._job.job import Job
from papilio._state import finite

_BITS = 50  # that a number in a row holds exactly
_PREFETCH = (
    "papilio: job.batches() was asked for a batch before the backward pass of the previous one, so "
    "samples would be lost. Prefetch with the loader's num_workers, and evaluate with a plain "
    "loader. To leave out a batch on purpose, call job.skip() first"
)
_PASS_ON = ("papilio.", "tqdm.")  # modules whose iterators fetch nothing in advance
_LOOKS = 3  # for gradients, which FSDP's overlapped averages set in a later callback of the pass
_MOST_OUTSIDE = 1000  # steps that a restarted rank may skip before it has trained


def _is_asked_by_for_loop() -> bool:
    """Tells ``continue`` from a prefetcher, which calls ``next()`` or is a generator."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_globals.get("__name__", "").startswith(_PASS_ON):
        frame = frame.f_back
    if frame is None or frame.f_code.co_flags & inspect.CO_GENERATOR:
        return False
    operations = frame.f_code.co_code[: frame.f_lasti + 1 : 2].rstrip(b"\0")  # without caches
    return dis.opname[operations[-1]] == "FOR_ITER"


class Skips:
    """A skipped step counts like any other, so that the script can select it by ``job.step``."""

    def __init__(self, job: Job) -> None:
        self.on_step: Callable[[bool], None] = lambda is_late: None  # it was skipped
        self.is_declared = False  # the script has called job.skip() for the current batch
        self.steps = 0  # since the last update
        self.batches = 0  # a bit for each one that is skipped in this step, or TOO_LATE
        self._job = job
        self._is_pending = False  # no backward pass has followed job.skip() yet
        self._has_passed = False  # a backward pass, since the batch began or since an update
        self._parameters: list[torch.Tensor] = []
        self._has_gradients = False  # from the current batch
        self._has_updated = False  # with the current batch, if only with one of several optimizers
        self._left_gradients = False  # the previous batch has
        self._batches = 0  # since the last step
        self._declared_batches = 0
        self._longest = 0  # batches of a step
        self._has_reason = False  # in this loop, the script has trained or called job.skip()
        self._has_skipped = False  # in this loop
        self._outside = 0

    @property
    def is_allowed(self) -> bool:
        """Others must be able to tell from the position what a scored member has trained on."""
        return self._job.accounts is None

    @property
    def has_no_data(self) -> bool:
        """Whether the script has skipped all batches of the step under way."""
        return self._declared_batches >= self._batches > 0

    def declare(self) -> None:
        if self._job.order is None:
            raise RuntimeError(
                "papilio: job.skip() is for the body of a loop over job.batches(); in job.steps(), "
                "take the step's batch and then use `continue` on all ranks"
            )
        if not self.is_allowed:
            raise ValueError(
                "papilio: a job with `audit` or `ledger` cannot skip batches; filter the dataset"
            )
        self._declared_batches += not self.is_declared
        self.is_declared = True
        self.batches |= 1 << self._batches % _BITS
        self._is_pending = True
        self._has_reason = True

    def begin_fetched_batch(self) -> bool:
        """For a framework that has fetched the whole step. Returns whether a hook has skipped the
        batch on which it trains next."""
        self.is_declared = self._is_pending
        return self.is_declared

    def _end_passes(self) -> None:
        if self._is_pending and self._has_passed and not self._lacks_gradients():
            self.batches = TOO_LATE
        self._is_pending = False
        self._has_passed = False

    def costs_step(self, batches: Mapping[int, int], readers: Mapping[int, int]) -> bool:
        """Takes each rank's ``batches``. Returns whether a skipped one is in the gradients."""
        if cost := cost_of_skips(batches, readers):
            self.explain(cost)
        return bool(cost)

    def explain(self, cost: Skip) -> None:
        self._job.replica.say_once(f"{cost.value}, so the whole step is skipped in such cases")

    def _clear_statistics(self) -> None:
        """The forward pass of a skipped batch has changed them all the same."""
        if finite.reset_ruined_statistics(self._job.replica.model):
            self._job.membership.say(
                "a skipped batch has ruined the running statistics, so they begin anew"
            )

    def begin_loop(self) -> None:
        self._parameters = self._job.replica.parameters()
        self._has_reason = False
        self._has_skipped = False
        self._left_gradients = False
        self._end_step()

    def begin_batch(self) -> None:
        self._end_passes()
        self.is_declared = False
        self._has_gradients = False
        self._has_updated = False
        self._batches += 1

    def _lacks_gradients(self) -> bool:
        return all(parameter.grad is None for parameter in self._parameters)

    def on_backward(self) -> None:
        """A script may drop the gradients of a step only at the top of its next iteration."""
        self._has_reason = True
        if self._left_gradients and self._lacks_gradients():
            self._skip_step(is_late=True)
            self._batches = 1
            self._declared_batches = int(self.is_declared)
            self.batches = self._declared_batches << 1
        self._left_gradients = False
        self._is_pending = False
        self._has_passed = True

    def on_backward_end(self, looks: int = _LOOKS) -> None:
        if self._job.order is None:
            return
        self._has_gradients = not self._lacks_gradients()
        if looks > 1 and not self._has_gradients and self._job.replica.grid is not None:
            _fsdp_compat.after_backward(lambda: self.on_backward_end(looks - 1))

    def on_update(self) -> None:
        self._end_passes()
        self._has_reason = True
        self._has_updated = True
        self._left_gradients = False

    def after_update(self) -> None:
        if self.batches or self.steps:
            self._clear_statistics()
        self.steps = 0
        self._longest = max(self._longest, self._batches)
        self._end_step()

    def _end_step(self) -> None:
        self.batches = 0
        self._is_pending = False
        self._batches = 0
        self._declared_batches = 0

    def require_intent(self, within_steps: bool) -> None:
        """The script asks for the next batch without having trained on this one."""
        if self.is_declared:
            return
        if within_steps or not (self.is_allowed and _is_asked_by_for_loop()):
            raise RuntimeError(_PREFETCH)

    def end_step_without_update(self, has_trained: bool) -> None:
        """The script may also be accumulating gradients without ``accumulate=``."""
        if not self.is_allowed or self._has_updated:
            return
        is_dropped = (self._has_gradients or not has_trained) and self._lacks_gradients()
        is_whole_step = not has_trained and self._batches <= self._accumulate
        is_skipped = self.has_no_data or is_dropped or is_whole_step
        self._left_gradients = self._has_gradients and not is_skipped
        if is_skipped:
            self._skip_step(is_late=False)

    @property
    def _accumulate(self) -> int:
        return self._job.order.accumulate if self._job.order else 1

    def _skip_step(self, is_late: bool) -> None:
        self._end_step()
        self._has_skipped = True
        self._outside += not self._job.membership.was_member
        if self._outside > _MOST_OUTSIDE:
            raise RuntimeError(
                f"papilio: rank {self._job.membership.rank} cannot rejoin, because the script "
                "skips all of its steps. A restarted rank first trains on a placeholder, so skip "
                "only if job.joined is true"
            )
        self.steps += self._job.joined
        self.on_step(is_late)

    def end_epoch(self) -> None:
        """Guards against a loop that has consumed its data by mistake."""
        if self._has_skipped and not self._has_reason:
            raise RuntimeError(_PREFETCH)
        if self.steps:
            self._clear_statistics()
        if self._batches > 2 * max(self._longest, self._accumulate) and self._longest:
            self._job.replica.say_once(
                f"the last {self._batches} batches of this epoch had no optimizer step. job.step "
                "advances in a skipped step only if the script sets the gradients to None, or "
                "calls job.skip()"
            )
