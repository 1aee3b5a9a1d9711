"""A job whose members share the outer weights, and take their optimizer steps alone."""

import contextlib
import pathlib
from collections.abc import Callable, Iterator
from typing import Any

from papilio._diloco.model.bad_steps import BadSteps
from papilio._diloco.model.host_checks import HostChecks
from papilio._diloco.model.newcomers import SecondMomentPrior
from papilio._diloco.model.repeatable import Repeatable
from papilio._diloco.model.replica import OuterReplica
from papilio._diloco.model.ties import TieWatch
from papilio._diloco.records import Rule
from papilio._diloco.rounds.catch_up import CatchUp
from papilio._diloco.rounds.deadly_data import DeadlyData
from papilio._diloco.rounds.first_step import FirstStep
from papilio._diloco.rounds.means import Means
from papilio._diloco.rounds.miners import OTHERS
from papilio._diloco.rules import outer_rules
from papilio._job.checks.gradients import Gradients
from papilio._job.checks.judge import Judge
from papilio._job.data.order import Order
from papilio._job.data.shared_batches import SharedBatches
from papilio._job.definition.definition_rules import Section
from papilio._job.job import Job
from papilio._job.loop import Loop
from papilio._job.step_hooks import StepHooks
from papilio._job.transfer import sharing
from papilio._job.transfer.sync import synchronize
from papilio._membership.invitations.folder import JobFolder
from papilio._state import companions

_MINER_LEAD = 10  # in work, beyond which a validator's buffers deserve a warning


def _folder_of(job: Job) -> pathlib.Path | None:
    """Where a validator keeps what others download, and its miners' updates.

    Evidence belongs to the checkpoints. TMPDIR is often in memory, and does not last.
    """
    if job.group.credentials is None:
        return None
    checkpoints = job.settings.checkpoint if job.settings.audit else None
    parent = pathlib.Path(checkpoints or JobFolder(job.group.credentials.owner).path)
    return parent.expanduser().absolute() / f".miners-{job.group.rank}"


class DiLoCoTraining:
    def __init__(self, job: Job, replica: OuterReplica, rule: Rule) -> None:
        """``replica`` is the job's."""
        self.job = job
        self.replica = replica
        self.rule = rule
        self.membership = job.membership
        self.judge = Judge(job.settings.norm_limit)
        self.gradients = Gradients(self._on_backward)
        self.loop = Loop(job, self.gradients, self.equalize)
        self.gradients.on_backward_end = self.loop.skips.on_backward_end
        self.before_update: Callable[[], None] = lambda: None
        self.skips: Callable[[Any], bool] = lambda optimizer: False
        # A miner with audits sets the next two.
        self.on_gradients: Callable[[Any], None] = lambda optimizer: None
        self.fit_batches: Callable[[Order], None] = lambda order: None
        self.first_step = FirstStep(job, replica)
        self.is_updating = False  # from the last optimizer's attempt until its step has ended
        self.validator_ranks = 1  # of the largest validator
        self.patience: float = job.group.option("patience")
        # A slow member delays nobody's steps, so only the longest limit applies.
        self.busy_limit = job.membership.patient_limit = (
            job.settings.busy_timeout + 2 * self.patience
        )
        job.warmed_up = True
        replica.open(rule.momentum)
        self.repeatable = Repeatable(replica, bool(job.settings.audit), rule.every)
        replica.runtime["judge"] = self.judge
        self.deadly_data = DeadlyData(job, replica.shares, replica.totals)
        self.shared_batches = SharedBatches()
        trained = sum(parameter.numel() for parameter in replica.weights.parameters)
        job.definition.setup[Section.RULES] |= {
            "the kind of job": "DiLoCo",
            **rule.describe(),
            "the number of trained parameters": trained,
        }
        self.folder = _folder_of(job)
        self.means = Means(replica.weights, rule.mean_codec, self.folder)
        self.catch_up: CatchUp | None = None
        if (links := job.membership.links) and not job.is_miner:
            job.prefetch = self.catch_up = CatchUp(
                links, replica, self.means.coding, job.settings.wait
            )
        self._host_checks = HostChecks(job.membership, replica)
        self._ties: TieWatch | None = None
        keeps_ties = rule.codec == "raw" and not rule.orthogonalize
        if replica.tensors and replica.tensors.is_staged and not keeps_ties:
            self._ties = TieWatch(replica.model, replica.tensors)
        self.bad_steps = BadSteps(job.membership, replica, self.loop.skips)
        self._hooks = StepHooks(replica.optimizers, self._before_update)
        self.prior = SecondMomentPrior(replica.optimizers, self._needs_prior)

    def _needs_prior(self) -> bool:
        """All ranks of a member must decide alike. Audited updates have their own estimate."""
        return bool(self.replica.samples) and not self.repeatable.is_active

    @staticmethod
    def declared_step(order: Order) -> int:
        """The items of one step on this rank."""
        unit = order.source.unit if order.reader is None else order.reader.shards.unit
        return unit * order.accumulate

    def validator_step(self, order: Order) -> int:
        """The same for the validators. With shards, their unit counts batches."""
        totals = self.replica.totals
        by_sample = order.reader is not None and order.items_are_samples
        return totals.unit * (max(totals.batch, 1) if by_sample else 1)

    @contextlib.contextmanager
    def _setting(self, flag: str) -> Iterator[None]:
        setattr(self.replica, flag, True)
        try:
            yield
        finally:
            setattr(self.replica, flag, False)
            self.replica.release_whole_state()

    def begin(self) -> None:
        self.job.open_accounts(measures_miners=False)
        self.update_hooks()
        with self._setting("resumes"):
            self.job.begin(waits=True)
        self.replica.step = self.job.position.step
        if self.membership.joined:
            with self._setting("compares_frozen"):
                self._start_alike()

    def close(self, well: bool) -> None:
        self._hooks.close()
        self.prior.close()
        self.repeatable.hold([])
        self._host_checks.close()
        self.gradients.close()
        self.job.close(well)

    def _start_alike(self) -> None:
        """All take the weights of the lowest validator."""
        own = self.replica.digest()
        first = next(iter(self.membership.gather(own).validators.values()))
        synchronize(self.membership, self.replica, lacks=own != first)

    def prepare(self, before_step: bool = False) -> None:
        if not self.job.prepared:
            wrappers = self.replica.wrappers
            self.replica.between_steps()
            with self._setting("resumes"):
                self.job.prepare(before_step)
            self.update_hooks()
            if self.replica.wrappers != wrappers:
                raise ValueError("papilio: wrap the model in DDP before you create DiLoCo")
            self.job.end_warm_up()

    def update_hooks(self) -> None:
        self._hooks.add_scalers(companions.scalers_in(self.replica.things.values()))

    @property
    def every(self) -> int:
        return outer_rules.every(self.rule, self.replica.totals)

    def matrices(self) -> list[int]:
        """The indices of the parameters whose progress is orthogonalized."""
        return self.replica.matrices() if self.rule.orthogonalize else []

    @property
    def excluded(self) -> set[int]:
        """The ranks whose progress does not count."""
        return {*self.judge.excluded, *self.membership.banned}

    def _on_backward(self) -> None:
        self.loop.on_backward()

    def _before_update(self, optimizer: Any, scaler: Any) -> bool:
        if not self.job.group.is_shut_down:
            self.prepare()
            self.before_update()
            if self._ties and optimizer is self.replica.optimizers[0]:
                self._ties.before_update()
        self.first_step.before_update()
        is_last = optimizer is self.replica.optimizers[-1]
        self.loop.on_update(is_last)
        self.is_updating |= is_last
        is_discarded = self._host_checks.before_update()
        is_deferred = self.skips(optimizer)
        self.on_gradients(optimizer)
        if not self.job.group.is_shut_down:
            is_discarded = self.bad_steps.before_update(
                optimizer, scaler, self.loop.counts, is_discarded or is_deferred
            )
        if is_last:
            self.loop.skips.after_update()
        if is_discarded:
            self.job.goodput.discard_step()
        return is_discarded or is_deferred

    def on_local_step(self) -> None:
        self.loop.attempted = False
        if not self.job.local_steps:  # the job then inspects the state
            self.replica.between_steps()
        self.job.on_local_step()
        self._host_checks.end_step()
        self.job.back_up()

    def equalize(self) -> None:
        """Between two loops, the script may have changed the model, for example to load weights."""
        self.replica.between_steps()
        if self.job.keep_together() and self.replica.settled:
            self.replica.capture_changes()
            with self._setting("compares_frozen"):
                self.job.synchronize()
        if self.membership.joined:
            self.share()

    def share(self) -> None:
        """Gives all members the buffers and the averaged models of the busiest validator."""
        replica, totals = self.replica, self.replica.totals
        work, totals.work = totals.work, {}
        followers = replica.followers()
        buffers = replica.buffers(skipped=followers)
        donor = sharing.share(self.membership, replica, followers, self.excluded, work, buffers)
        if donor is not None and work.get(OTHERS, 0) > _MINER_LEAD * work.get(donor, 0):
            replica.say_once(
                f"the buffers and averaged models come from rank {donor}, although miners have "
                "done most of the work, so they may lag behind the weights; invite a fast validator"
            )
