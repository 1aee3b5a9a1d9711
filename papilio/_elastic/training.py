"""What happens around each optimizer step of a synchronous training."""

from typing import Any, NamedTuple

from papilio._backend.group.table import Table
from papilio._elastic.batch_check import BatchCheck, BatchRow
from papilio._elastic.copies import Copies
from papilio._elastic.counterparts import Counterparts
from papilio._elastic.dealer import Progress
from papilio._elastic.departures import Departures
from papilio._elastic.drift import report_drift
from papilio._elastic.schedules import Schedules
from papilio._elastic.skipped_steps import SkippedSteps
from papilio._elastic.stragglers import Stragglers
from papilio._elastic.values import Values
from papilio._job.audits.steps import Steps, Terms
from papilio._job.checks.check import Check, why_replicas_may_differ
from papilio._job.checks.gradients import Gradients, averages_after_backward
from papilio._job.checks.judge import Row
from papilio._job.checks.pipelines import PipelineWatch
from papilio._job.checks.substitutes import Substitutes
from papilio._job.definition.definition_rules import Section
from papilio._job.job import Job
from papilio._job.loop import Loop
from papilio._job.replicas.averages import Contributors
from papilio._job.replicas.membership import ReplicaMembership
from papilio._job.step_hooks import StepHooks
from papilio._job.transfer import sharing
from papilio._job.transfer.early import Prefetch
from papilio._job.transfer.per_rank import Likeness, PerRankState
from papilio._state import companions, finite

_SUSPICIOUS_STEPS = 3  # in a row with NaN or Inf


class _StepRow(NamedTuple):
    """What each member reports before an update. None stands for a feature that is off."""

    busy: float  # seconds
    contributors: Contributors | None
    check: Row | None
    draw: float  # decides whether the step is audited
    shards: list[float] | None
    has_substitute: bool  # in its loss
    has_values: bool  # changes of job.values
    batch: BatchRow | None
    skipped_steps: int  # since the last update
    has_no_data: bool  # the script has skipped its batches
    skipped_batches: int
    terminates: bool


class SyncTraining:
    def __init__(self, job: Job) -> None:
        self.job = job
        self._membership = membership = job.membership
        self._replica = replica = job.replica
        self._replicas = membership if isinstance(membership, ReplicaMembership) else None
        self._counterparts = Counterparts(job)
        self._copies = Copies(job)
        self.batch_check = BatchCheck(job)
        self.gradients = Gradients(self._on_backward)
        self.loop = Loop(job, self.gradients, self._equalize)
        self.stragglers = Stragglers(membership, self.gradients, job.settings.busy_timeout)
        self.check = Check(membership, replica, job.settings.norm_limit)
        # Checkpoints of a model that may have diverged must not displace the earlier ones.
        self.loop.saver.postpones = lambda: self.check.judge.bad_steps >= _SUSPICIOUS_STEPS
        self._per_rank = PerRankState(membership, replica, job.settings.local, job.settings.check)
        self._substitutes = Substitutes(membership, replica)
        self._pipelines = PipelineWatch(replica, job.group, replica.grid, "attach()")
        self._skipped_steps = SkippedSteps(job.group, replica)
        self.gradients.hooks_tensors = self._replicas is not None
        self.gradients.on_backward_end = self._on_backward_end
        self.validation: Steps | None = None
        self.progress = Progress(job.position)
        self.values = Values(job)
        self.schedules = Schedules(job)
        self.departures = Departures(job, self.loop.saver, lambda: self._per_rank.needs_everyone)
        if replicas := self._replicas:
            job.hangs.averaging_groups = lambda: replicas.averages.groups
        self._updates = 0  # calls of the last optimizer that have begun
        self._skips = False
        job.on_view, job.on_pause = self._on_view, self.stragglers.restart_clock
        # The ranks of a replica must ask together, which downloads would prevent.
        if membership.links and replica.grid is None:
            job.prefetch = Prefetch(
                membership.links, replica, job.settings.wait, lambda: self._updates
            )
        job.definition.setup[Section.RULES]["the kind of job"] = "attach()"
        if job.settings.audit or job.settings.ledger is not None:
            job.definition.setup[Section.SETTINGS]["samples"] = job.settings.samples
        self._hooks = StepHooks(replica.optimizers, self._before_update)
        self.stragglers.watch(replica.model, replica.optimizers)

    def begin(self) -> None:
        job, settings = self.job, self.job.settings
        job.open_accounts()
        if job.accounts:
            terms = Terms(settings.audit, settings.samples, settings.check)
            self.validation = Steps(job.membership, job.replica, self.check, job.accounts, terms)
        self.update_hooks()
        if declared := bool(self._replica.grid and self._replica.grid.is_declared):
            job.definition.setup[Section.RULES] |= {  # stages might differ in these
                "the number of optimizers": len(self._replica.optimizers),
                "the continuous check": "on" if self.gradients.measures else "off",
            }
        # A plain attach() in a cluster is no collective, and programs may rely on that.
        shared = (job.definition.invited, job.checkpoints, job.accounts, settings.compare, declared)
        job.begin(waits=any(shared))
        if declared and self.gradients.measures and job.membership.was_member:
            self._copies.begin()
        if self.validation and job.membership.was_member:
            self.validation.begin()

    def close(self, well: bool) -> None:
        if self.validation:
            self.validation.end_step()
        self._per_rank.close()
        self._pipelines.close()
        self._hooks.close()
        self.stragglers.close()
        self.gradients.close()
        self.job.close(well)

    def prepare(self, before_step: bool = False) -> None:
        if not self.job.prepared:
            self.job.prepare(before_step)
            self._counterparts.prepare()
            self.update_hooks()

    def update_hooks(self) -> None:
        replica, checks, driven = self._replica, self.job.settings.check, self.loop.driven
        if checks is None:
            checks = bool(replica.wrappers or replica.grid) or driven
            if checks and (why := why_replicas_may_differ(replica)):
                replica.say_once(f"the continuous check is off, because {why}")
                checks = False
        self.gradients.measures = checks
        self.gradients.batches = averages_after_backward(replica)
        if checks or driven or replica.grid:
            self.gradients.watch(replica.parameters())
            self._hooks.add_scalers(companions.scalers_in(replica.things.values()))

    @property
    def excluded(self) -> set[int]:
        """The ranks whose gradients do not count."""
        membership = self._membership
        return membership.layout.expand({*self.check.judge.excluded, *membership.banned})

    # Within a step.

    def _on_backward(self) -> None:
        self.loop.on_backward()
        if self.validation and self.loop.driven:
            self.validation.on_backward()
        if self._replicas:
            self._replicas.guard.armed = self._membership.joined
        elif not self.job.group.is_shut_down:
            if self._replica.grid is None:  # it would free the parameters that FSDP is using
                self.prepare()
            self.stragglers.begin_step()
            if self._watches_skips and self._skipped_steps.begin_backward():
                self.gradients.take_norm()
                self._skips = False

    @property
    def _watches_skips(self) -> bool:
        replica = self._replica
        if self._replicas or self.validation or not (replica.wrappers and self.gradients.measures):
            return False
        return not (replica.in_ddp_join or self.job.group.is_shut_down) and self._membership.joined

    def _on_backward_end(self) -> None:
        self.loop.skips.on_backward_end()
        if self._watches_skips and self._skipped_steps.end_backward():
            scaler = next(iter(self._hooks.scalers), None)
            rows = self._membership.gather(self.check.row(self.gradients.take_norm(), scaler))
            self._skips |= self.check.decide(rows, scaler)

    def _before_update(self, optimizer: Any, scaler: Any) -> bool:
        """Returns True if the update must be skipped."""
        membership, loop = self._membership, self.loop
        if membership.group.is_shut_down:
            return False
        self.prepare()
        self._pipelines.before_update()
        if self.validation and not loop.driven:
            raise RuntimeError(
                "papilio: `audit` and `ledger` need a loop over job.steps() or job.batches()"
            )
        last = optimizer is self._replica.optimizers[-1]
        loop.on_update(last)
        self._updates += last
        norm = self.gradients.take_norm()
        self._skipped_steps.reset()
        self._substitutes.require_valid_model()
        self._per_rank.on_update(optimizer)
        self._per_rank.require_everyone()
        if self._replica.in_ddp_join:
            self._replica.say_once(
                "the continuous check is off, because ranks in join() skip steps"
            )
        elif membership.joined and (self.gradients.measures or loop.driven or self._replicas):
            self._skips |= self._compare(norm, scaler, last and loop.driven)
            if membership.joined and self.gradients.measures and not self._skips:
                self._counterparts.compare_gradients(norm)
        elif self.values.has_changes and membership.joined:
            raise ValueError(
                "papilio: job.values needs a loop over job.steps() or job.batches(), or check=True"
            )
        elif self._substitutes.take_entered_loss() and membership.joined:
            self._substitutes.discard(self.job.position.step)
            self._skips = True
        if self.validation:
            self.validation.end_step()
        self.batch_check.clear()
        if last:
            loop.skips.after_update()
        skips, self._skips = self._skips, self._skips and not last
        if skips:
            self.job.goodput.discard_step()
        # The loop body continues on an evicted rank, and must not see an unaveraged update.
        return skips or (loop.driven and membership.was_member and not membership.joined)

    def _compare(self, norm: Any, scaler: Any, timed: bool) -> bool:
        membership, stragglers = self._membership, self.stragglers
        own = _StepRow(
            stragglers.take_busy_time() if timed else 0,
            self._replicas.averages.row() if self._replicas else None,
            self.check.row(norm, scaler) if self.gradients.measures else None,
            self.validation.draw() if self.validation else 0,
            self.progress.row(),
            self._substitutes.take_entered_loss(),
            self.values.has_changes,
            self.batch_check.row() if self._replicas else None,
            self.loop.skips.steps,
            self.loop.skips.has_no_data,
            self.loop.skips.batches,
            timed and self.job.termination.is_requested,
        )
        leaves = timed and stragglers.too_slow and not self._per_rank.needs_everyone
        table: Table = membership.gather(own, stays=not leaves)
        membership.be_patient()
        self.departures.on_requests(row.terminates for row in table.everyone.values())
        if timed and membership.joined:
            busy = {rank: one.busy for rank, one in table.validators.items()}
            stragglers.compare(busy | {membership.rank: own.busy})
            for rank in table.everyone.keys() - {membership.rank, *membership.members}:
                membership.say(f"rank {rank} is left out for now; the job is faster without it")
        if membership.joined and any(one.has_values for one in table.everyone.values()):
            self.values.exchange()
        if own.shards and membership.joined:
            self.progress.commit(table.map(lambda one: one.shards))
        self._require_equal_skips(table.map(lambda one: one.skipped_steps).validators)
        skips = all(one.has_no_data for one in table.everyone.values())
        batches = {rank: row.skipped_batches for rank, row in table.validators.items()}
        if not skips and self.job.order and any(batches.values()):
            skips = self.loop.skips.costs_step(batches, self.job.order.readers.of)
        if self._replicas:
            contributors = table.map(lambda one: one.contributors)
            skips |= self._replicas.averages.decide(contributors, self.job.position.step)
            skips |= self.batch_check.decide(table.map(lambda one: one.batch))
        if membership.joined and any(one.has_substitute for one in table.validators.values()):
            self._substitutes.discard(self.job.position.step)
            skips = True
        if own.check:
            skips |= self.check.decide(table.map(lambda one: one.check), scaler)
        if self.check.judge.bad_steps >= finite.MOST_BAD_STEPS and membership.joined:
            cause = f"the gradients of the last {finite.MOST_BAD_STEPS} steps had NaN or Inf"
            raise finite.stopped(membership.rank, self.job.position, cause)
        self._apply_exclusions()
        if self.validation and membership.joined:
            uncounted = table.everyone.keys() if skips else self.excluded
            if self.validation.on_gradients(table.map(lambda one: one.draw), uncounted):
                stragglers.restart_clock()
        return skips

    def _require_equal_skips(self, counts: dict[int, int]) -> None:
        if len(set(counts.values())) > 1:
            ahead = [rank for rank, count in counts.items() if count > min(counts.values())]
            raise RuntimeError(
                f"papilio: only the ranks {ahead} have skipped a step with `continue`, so they are "
                "ahead of the others. Decide alike on all ranks. To leave out one rank's batch, "
                "call job.skip() and train on as usual"
            )

    def on_skipped_step(self, is_late: bool) -> None:
        """``is_late``: the next step has begun."""
        if is_late:
            return
        self.job.goodput.discard_step()
        self.job.book_step(self.excluded)
        self.batch_check.clear()
        self.gradients.take_norm()
        self.stragglers.restart_clock()
        if (shards := self.progress.row()) and self._membership.joined:
            self.progress.commit(self._membership.gather(shards))  # or no shard could end

    def _apply_exclusions(self) -> None:
        if self._replicas:
            self._replicas.averages.exclude(self.excluded)

    # Between two steps.

    def end_step(self, place: str) -> bool:
        """Returns what ``Job.boundary()`` returns."""
        job, replica = self.job, self._replica
        self.prepare()
        self.loop.attempted = False
        job.book_step(self.excluded)
        job.on_local_step()
        self._substitutes.end_step()
        if self.loop.driven or self.gradients.measures or replica.wrappers:
            self._per_rank.on_step()
        if self._per_rank.needs_everyone:  # evicting a busy rank would end the job
            self.stragglers.follow(None)
        if job.local_steps == 1 and replica.undecided:
            replica.classify(job.membership.gather(replica.fingerprints()).validators)
        if job.local_steps == 1:
            self._counterparts.compare_buffers()
        if self._replicas and job.membership.joined:
            self._copies.on_step()
        job.membership.followers.discover(late=job.warmed_up)
        if not job.warmed_up and job.local_steps >= self._warm_up_steps():
            job.end_warm_up()
        if not self.loop.driven:
            self.stragglers.count_stalls()
        job.back_up()
        return self.boundary(place)

    def _warm_up_steps(self) -> int:
        """DDP regroups its buckets once, with a collective, so new ranks must do that alone."""
        return 2 + any(ddp.static_graph for ddp in self._replica.wrappers)

    def boundary(self, place: str) -> bool:
        return self.job.boundary(place, self._repair)

    def await_members_at_save(self) -> None:
        """A collective. Replicas average in other groups, where one that trains on would wait."""
        if self._replicas and self._membership.joined:
            with self._replicas.guard.saving(self._replicas.averages.groups):
                self._membership.assemble()

    def _repair(self) -> None:
        self.job.states_received += self.check.repair()

    def _on_view(self) -> None:
        self._per_rank.on_view()
        self._skipped_steps.reset()
        self.loop.skips.steps = 0
        self._apply_exclusions()
        self.stragglers.too_slow = False
        self.stragglers.restart_clock()

    def compare_objects(self) -> None:
        """A collective. The check covers only the model and the optimizers."""
        is_equal = self._per_rank.likeness == Likeness.EQUAL
        # An EMA that precedes DDP's broadcast differs until its first update.
        has_trained = self.job.position.step > 0
        if self.gradients.measures and is_equal and has_trained and self._membership.joined:
            report_drift(self.job)

    def _equalize(self) -> None:
        """A collective that compares everything, before the state is saved or handed back."""
        self._membership.be_patient()
        self._substitutes.require_valid_model()
        self._per_rank.require_everyone()
        self.values.exchange()
        self._repair()
        if self.gradients.measures and self._membership.joined:
            self.job.synchronize()
            self.compare_objects()
        elif self.job.checkpoints and self._membership.joined:
            self._per_rank.compare(holds_state=True)
        if self.job.definition.invited and self._membership.joined:
            sharing.share(self._membership, self._replica, {}, self.excluded)
