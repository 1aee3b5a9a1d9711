"""Keeps a member from applying a gradient that is not finite, which would cost its whole round,
or one that the script has skipped."""

import math
from typing import Any, NamedTuple

from papilio._diloco.model.replica import OuterReplica
from papilio._job.checks.norms import norm_of_gradients
from papilio._job.skips import TOO_LATE, Skips
from papilio._membership.membership import Membership
from papilio._state import finite
from papilio._state.parts import parameters_of


class _Row(NamedTuple):
    is_discarded: bool
    has_no_data: bool
    skipped_batches: int
    is_bad: bool
    counts: bool


class BadSteps:
    """The ranks of a DDP group have the same gradients, so they decide alike without a collective.
    Those of a divided member tell each other."""

    def __init__(self, membership: Membership, replica: OuterReplica, skips: Skips) -> None:
        self.readers: dict[int, int] = {}  # of the ranks that share batches
        self._membership = membership
        self._replica = replica
        self._skips = skips
        self._in_a_row: dict[int, int] = {}  # by the id of the optimizer
        self._total = 0

    def _gather(self, value: Any) -> dict[int, Any]:
        if (tensors := self._replica.tensors) is None:
            return {self._membership.rank: value}
        values = tensors.link.gather("an optimizer step", value)
        return dict(zip(tensors.link.ranks, values, strict=True))

    def before_update(self, optimizer: Any, scaler: Any, counts: bool, is_discarded: bool) -> bool:
        """Returns True if the update must be skipped. A GradScaler skips it by itself."""
        replica = self._replica
        skips = self._skips
        has_only_ddp = replica.in_lockstep and not replica.is_sharded
        if has_only_ddp and skips.batches == TOO_LATE:
            raise RuntimeError(
                f"papilio: rank {self._membership.rank} has called job.skip() after DDP had "
                "averaged that batch's gradient; call it before the backward pass"
            )
        may_lower_scale = scaler is not None and scaler.get_scale() > 1
        measures = replica.has_statistics or not may_lower_scale
        has_overflow = measures and norm_of_gradients(parameters_of(optimizer)) == math.inf
        is_bad = has_overflow and not may_lower_scale
        own = _Row(is_discarded, skips.has_no_data, skips.batches, is_bad, counts)
        rows = {rank: _Row(*fields) for rank, fields in self._gather(own).items()}
        anybody = _Row._make(map(any, zip(*rows.values(), strict=True)))
        if anybody.is_bad or has_overflow:
            finite.reset_ruined_statistics(replica.model)
        has_no_data = all(row.has_no_data for row in rows.values()) and not has_only_ddp
        batches = {rank: row.skipped_batches for rank, row in rows.items()}
        if anybody.is_discarded or has_no_data or skips.costs_step(batches, self.readers):
            return True
        if not anybody.is_bad:
            self._in_a_row.pop(id(optimizer), None)
            return False
        if anybody.counts:
            self._count(optimizer)
        return scaler is None or not is_bad

    def _count(self, optimizer: Any) -> None:
        membership = self._membership
        self._total += 1
        if self._total.bit_count() == 1:
            membership.say(
                f"step {self._replica.step} is skipped, because its gradient has NaN or Inf "
                f"({self._total} so far); check this rank's data"
            )
        in_a_row = self._in_a_row[id(optimizer)] = self._in_a_row.get(id(optimizer), 0) + 1
        if in_a_row < finite.MOST_BAD_STEPS:
            return
        self._in_a_row.clear()
        # The next round replaces weights that are not finite.
        ruined = finite.first_ruined(dict(self._replica.model.named_parameters()))
        if not any(self._gather(ruined).values()):
            cause = f"the gradients of its last {in_a_row} steps had NaN or Inf"
            raise finite.stopped(membership.rank, self._replica.position, cause)
