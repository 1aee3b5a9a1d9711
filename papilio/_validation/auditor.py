"""Carries out the audits of a DDP job.

Each validator retains one member's chunks in every step. Whether the step is audited is drawn only
after the average, so nobody knows it in advance, and all validators recompute at the same time.
"""

import math
import random
from collections.abc import Callable, Collection, Mapping
from typing import Any

import torch

from papilio._errors import Diverged
from papilio._group.table import Table
from papilio._ledger.ledger import Audit
from papilio._membership.membership import Membership
from papilio._replication.check import Check
from papilio._replication.turns import Task
from papilio._validation import buckets, distance
from papilio._validation.accounts import Accounts
from papilio._validation.replay import Replay
from papilio._validation.rules import CONTROL_TOLERANCE, TOLERANCE, AuditRules, Finding, Findings

secret: random.Random = random.SystemRandom()
_FLOOR_OF_PEAK = 1e-3  # of the largest gradient so far
_FLOOR_OF_WHOLE = 0.1  # of the same gradient's mean magnitude, for a shard that is almost zero
_NOTHING = Finding(-1, 0.0)
_REMEDY = (
    "The `audit` function must return exactly the loss on which the loop calls backward(), for "
    "any rank, with autocast and all factors except GradScaler's. Random numbers must come from "
    "the global generators in the same order, and on the same kind of device"
)

Tasks = Mapping[int, list[Task]]  # of one optimizer step, by rank


class Auditor:
    def __init__(
        self, membership: Membership, check: Check, accounts: Accounts, ddp: Any, function: Callable
    ) -> None:
        self.rules = AuditRules()
        self.replay = Replay(ddp, function)
        self._membership = membership
        self._group = membership.group
        self._check = check
        self._accounts = accounts
        self._hook = buckets.hook_of(ddp, self._group)
        self._codec = self._group.option("codec")
        self._candidates: list[int] = []
        self._target: int | None = None
        self._scale = 1.0
        self._dismissals = 0

    @property
    def has_averaged(self) -> bool:
        return bool(self._hook.buckets)

    def prepare(self, workers: Collection[int], miners: Collection[int], scale: float) -> None:
        """Before a backward pass. Only the gradients of ``workers`` count."""
        rank = self._membership.rank
        self._candidates = [r for r in workers if r in miners or (not miners and len(workers) > 1)]
        self._target = None if rank in miners else self.rules.target(rank, self._candidates, secret)
        self._scale = scale
        self._hook.terms = buckets.Terms(
            scales=[float(r in workers) for r in range(self._group.size)],
            miners=list(miners),
            peak=self._check.judge.peak * scale,
            retained=[] if self._target is None else [self._target],
        )

    def release(self) -> None:
        self._hook.terms, self._hook.buckets = None, []

    def on_step(self, draws: Table[float], tasks: Tasks, step: int) -> bool:
        """A collective if the members' random ``draws`` say so. Returns whether it was one."""
        rules, trusted = self.rules, draws.validators
        rules.count += 1
        if sum(trusted.values()) % 1 >= rules.rate(self._candidates):
            return False
        own = self._audit(tasks, draws.everyone)
        findings = self._share(own)
        controls = self._share(self._control(tasks)) if rules.needs_controls(findings) else {}
        if not self._membership.joined:
            return True
        ruling = rules.decide(trusted.keys(), self._candidates, findings, controls)
        if rules.blames_program:
            raise Diverged(f"papilio: {_doubt(controls)}, so nobody can be audited. {_REMEDY}")
        self._dismissals += ruling.dismissed
        if ruling.dismissed and self._dismissals.bit_count() == 1:
            self._membership.say(
                f"the failed audits of step {step} do NOT count ({self._dismissals} such steps so "
                f"far), because {_doubt(controls)}. {_REMEDY}"
            )
            self._check.compare_everything()  # the weights of a validator may be damaged
        if own != _NOTHING and not ruling.dismissed:
            self._accounts.audits.append(Audit(own.rank, step, own.error, own.error <= TOLERANCE))
        for rank in ruling.accused:
            error = max(one.error for one in findings.values() if one.rank == rank)
            self._membership.say(
                f"rank {rank} failed an audit in step {step} with a relative error of {error:.2g}; "
                "all validators audit it next"
            )
            self._check.compare_everything()  # damaged weights call for a repair, not for a ban
        for rank, votes in ruling.convicted.items():
            ranks = ", ".join(map(str, votes))
            self._accounts.convict(rank, f"failed the audits of ranks {ranks} up to step {step}")
        return True

    def _share(self, own: Finding) -> Findings:
        findings, ranks = self._group.gather(own).validators, range(self._group.size)
        return {auditor: one for auditor, one in findings.items() if one.rank in ranks}

    def _recompute(self, tasks: list[Task]) -> list[torch.Tensor]:
        gradients = self.replay.gradients(tasks, self._scale)
        return [bucket.flatten(gradients) for bucket in self._hook.buckets]

    def _floor(self, norm: float) -> float:
        return max(_FLOOR_OF_WHOLE * norm, _FLOOR_OF_PEAK * self._check.judge.peak * self._scale)

    def _audit(self, tasks: Tasks, present: Collection[int]) -> Finding:
        if (target := self._target) is None or target not in tasks:
            return _NOTHING
        # Chunks that never arrived are zeros. The others count even if their sender has left.
        chunks = [
            (index, start, values)
            for index, bucket in enumerate(self._hook.buckets)
            for _, start, values in buckets.take_chunks(bucket.clipping, bucket.parameters[0].dtype)
            if target in present or values.any()
        ]
        if not chunks:
            return _NOTHING
        expected = self._recompute(tasks[target])
        if (norm := distance.norm(expected)) == math.inf:
            return _NOTHING
        pairs = [(sent, expected[index][at : at + len(sent)]) for index, at, sent in chunks]
        share = sum(len(sent) for sent, _ in pairs) / sum(map(len, expected))
        floor = self._floor(norm) * math.sqrt(share)
        return Finding(target, distance.relative_error(pairs, floor, self._codec))

    def _control(self, tasks: Tasks) -> Finding:
        """A collective. Each validator recomputes the gradient of the next one, or else its own."""
        own = [one.sketch.cpu() for one in self._hook.buckets if one.sketch is not None]
        row = sum(own, torch.zeros(distance.SKETCH, device="cpu")).tolist()
        table = self._group.gather(row).validators
        workers = [rank for rank in table if rank in tasks]
        if not own or not workers:
            return _NOTHING
        rank = next((r for r in workers if r > self._membership.rank), workers[0])
        expected = self._recompute(tasks[rank])
        sketch = torch.stack([distance.sketch(flat) for flat in expected]).sum(0)
        if not sketch.isfinite().all():
            return _NOTHING
        pair = (sketch.new_tensor(table[rank]), sketch)
        return Finding(rank, distance.relative_error([pair], self._floor(distance.norm(expected))))


def _doubt(controls: Findings) -> str:
    for auditor, (rank, error) in controls.items():
        if error > CONTROL_TOLERANCE:
            return (
                f"rank {auditor} cannot reproduce the gradient of the validator with rank {rank} "
                f"(relative error {error:.2g})"
            )
    return "no validator could reproduce the gradient of another member"
