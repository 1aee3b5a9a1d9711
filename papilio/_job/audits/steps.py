"""Follows what each member has to compute in a step, for the audits and the accounts."""

import dataclasses
import functools
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple, NoReturn

import torch

from papilio._backend.group.group import Group
from papilio._backend.group.table import Table
from papilio._backend.runtime._status import EXIT_REFUSED
from papilio._job.audits import auditor
from papilio._job.audits.accounts import Accounts
from papilio._job.audits.replay import require_signature
from papilio._job.checks.check import Check, why_replicas_may_differ
from papilio._job.data.turns import Task, workers
from papilio._log import logger
from papilio._membership.membership import Membership
from papilio._state import companions, rng
from papilio._state.records import Record
from papilio._state.replica import Replica


class Terms(NamedTuple):
    """The arguments of ``attach()`` that concern audits and accounts."""

    audit: Any
    samples: int
    check: bool | None


@dataclasses.dataclass
class _Seed(Record):
    value: int = 0


def _obstacle(membership: Membership, replica: Replica, settings: Terms) -> str | None:
    if membership.layout.sharded:
        return "a replica has several ranks, and an auditor must compute a whole loss alone"
    if len(replica.wrappers) != 1:
        return "the model is not in exactly one DistributedDataParallel"
    if Group.of(replica.wrappers[0].process_group) != membership.group:
        return "DDP uses another group than attach()"
    if any(parameter.is_complex() for parameter in replica.parameters()):
        return "the model has complex parameters"
    if membership.group.option("codec") == "int2":
        return "codec='int2' is too coarse to compare one step's gradient; use 'int4' or 'int8'"
    return "check=False" if settings.check is False else why_replicas_may_differ(replica)


class Steps:
    def __init__(
        self,
        membership: Membership,
        replica: Replica,
        check: Check,
        accounts: Accounts,
        settings: Terms,
    ) -> None:
        self._membership = membership
        self._replica = replica
        self._accounts = accounts
        self._settings = settings
        self._seed = replica.runtime["seed"] = _Seed()
        self._scalers: list = []
        self._miners: frozenset[int] = frozenset()
        self._assigned: Mapping[int, Task] = {}  # in this iteration
        self._tasks: dict[int, list[Task]] = {}  # those that a backward pass has followed
        self._auditor = None
        if settings.audit:
            if why := _obstacle(membership, replica, settings):
                raise ValueError(f"papilio: attach() cannot audit this job, because {why}")
            self._auditor = auditor.Auditor(membership, replica, check, accounts, settings.audit)
            check.rules.clipped = True

    def begin(self) -> None:
        """A collective of the job's first members."""
        seeds = self._membership.gather(torch.initial_seed() % 2**52).validators
        self._seed.value = next(iter(seeds.values()))

    def begin_loop(self, kind: str, outer: list[str]) -> None:
        if "steps" in outer:
            raise RuntimeError(
                "papilio: with `audit` or `ledger`, job.batches() cannot run inside job.steps(); "
                "put it inside job.epochs()"
            )
        if self._auditor and kind != "epochs":
            require_signature(self._settings.audit, kind)
        self._scalers = companions.scalers_in(self._replica.things.values())

    def assign_step(self, excluded: Collection[int]) -> None:
        """An iteration of ``job.steps()`` begins."""
        step, members = self._replica.position.step, self._membership.members
        tasks = {}
        for rank in workers(members, excluded):
            seed = rng.derive(self._seed.value, rank, step)
            tasks[rank] = Task(self._settings.samples, seed, functools.partial(tuple, (rank, step)))
        self.assign(tasks)

    def assign(self, tasks: Mapping[int, Task]) -> None:
        """An iteration begins, in which these ranks have work that counts."""
        rank, self._assigned = self._membership.rank, tasks
        if not self._auditor:
            return
        if cause := self._auditor.cause_to_leave:
            self._leave_unconvicted(cause)
        self._miners = self._membership.group.miners()
        if not self._tasks or self._auditor.has_averaged:
            self._auditor.begin_step()
        if rank in tasks:
            rng.seed_global(tasks[rank].seed)

    def _leave_unconvicted(self, cause: str) -> NoReturn:
        logger.error(
            f"papilio: rank {self._membership.rank} leaves the job, because the validators cannot "
            f"reproduce its work: {cause}. It is not convicted, and can join again once this is "
            "corrected"
        )
        self._membership.withdraw()
        raise SystemExit(EXIT_REFUSED)

    def on_backward(self) -> None:
        if self._auditor and self._auditor.has_averaged:
            if any(p.grad is not None and p.grad.any() for p in self._replica.parameters()):
                raise RuntimeError(
                    "papilio: with `audit`, DDP may average only once per optimizer step; run all "
                    "forward and backward passes but the last one under model.no_sync()"
                )
            self._tasks = {}  # the script has discarded that step
            self._auditor.release()
        for rank, task in self._assigned.items():
            if task not in self._tasks.setdefault(rank, []):
                self._tasks[rank].append(task)
        if self._auditor and self._tasks:
            scale = self._scalers[0].get_scale() if self._scalers else 1.0
            self._auditor.prepare(self._tasks.keys(), self._miners, scale)

    def draw(self) -> float:
        return auditor.secret.random()

    def on_gradients(self, draws: Table[float], uncounted: Collection[int]) -> bool:
        """Takes the members' ``draw()``. Returns True if it has paused for an audit."""
        if not self._tasks:  # an earlier optimizer has used these gradients
            return False
        banned = self._membership.banned
        tasks = {rank: some for rank, some in self._tasks.items() if rank not in banned}
        counted = [rank for rank in tasks if rank in draws.everyone and rank not in uncounted]
        samples = {rank: sum(one.samples for one in tasks[rank]) for rank in counted}
        self._accounts.count(samples)
        return bool(self._auditor and self._auditor.on_step(draws, tasks, samples))

    def end_step(self) -> None:
        self._tasks = {}
        if self._auditor:
            self._auditor.end_step()
