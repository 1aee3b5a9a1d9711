"""What happens around each optimizer step of a synchronous training."""

from typing import Any

from papilio._backend.group import bans
from papilio._backend.group.table import Table
from papilio._elastic.batch_check import BatchCheck
from papilio._elastic.copies import Copies
from papilio._elastic.counterparts import Counterparts
from papilio._elastic.dealer import Progress
from papilio._elastic.departures import Departures
from papilio._elastic.drift import REMEDY, find_drift
from papilio._elastic.outside_saves import OutsideSaves
from papilio._elastic.schedules import Schedules
from papilio._elastic.skipped_steps import SkippedSteps
from papilio._elastic.stragglers import Stragglers
from papilio._elastic.values import PendingChanges, Values
from papilio._job.audits.steps import Steps, Terms
from papilio._job.checks.check import Check, why_replicas_may_differ
from papilio._job.checks.gradients import Gradients, averages_after_backward
from papilio._job.checks.pipelines import PipelineWatch
from papilio._job.checks.step_rules import Facts, Report, Skip, StepVerdict
from papilio._job.checks.substitutes import Substitutes
from papilio._job.definition.definition_rules import Section
from papilio._job.job import Job
from papilio._job.loop import Loop
from papilio._job.replicas.membership import ReplicaMembership
from papilio._job.step_hooks import StepHooks
from papilio._job.transfer import sharing
from papilio._job.transfer.early import Prefetch
from papilio._job.transfer.per_rank import Likeness, PerRankState
from papilio._state import companions, finite

_SUSPICIOUS_STEPS = 3  # in a row with NaN or Inf


class SyncTraining:
    def __init__(self, job: Job) -> None:
        self.job = job
        self._membership = membership = job.membership
        self._replica = replica = job.replica
        self._replicas = membership if isinstance(membership, ReplicaMembership) else None
        self._counterparts = Counterparts(job)
        self._copies = Copies(job)
        self._outside_saves = OutsideSaves(job)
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
        job.snapshots.own_parts["changes"] = PendingChanges(self.values)
        self.schedules = Schedules(job)
        self.departures = Departures(job, self.loop.saver, lambda: self._per_rank.needs_everyone)
        if replicas := self._replicas:
            job.hangs.averaging_groups = lambda: replicas.averages.groups
        self._updates = 0  # calls of the last optimizer that have begun
        self._skips = False
        job.on_view, job.on_pause = self._on_view, self.stragglers.restart_clock
        job.on_tie = self.check.on_tie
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
        if not job.membership.was_member:
            self._outside_saves.watch()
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
        if job.checkpoints and job.snapshots.is_possible:
            job.definition.setup[Section.RULES]["snapshots"] = str(settings.snapshots)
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
        self._outside_saves.close()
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
        return self.check.rules.excluded(self._membership.banned)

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
            own = Report(self.check.row(self.gradients.take_norm(), scaler))
            self._decide(self._membership.gather(own), scaler, updates=False)

    def _before_update(self, optimizer: Any, scaler: Any) -> bool:
        """Returns True if the update must be skipped."""
        membership, loop = self._membership, self.loop
        if membership.group.is_shut_down:
            return False
        self.prepare()
        with self.job.goodput.spending("saving"):
            self.job.snapshots.wait()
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
        has_substitute = self._substitutes.take_entered_loss()
        if self._replica.in_ddp_join:
            self._replica.say_once(
                "the continuous check is off, because ranks in join() skip steps"
            )
        elif self.gradients.measures or loop.driven or self._replicas:
            self._agree_on_update(norm, scaler, has_substitute, timed=last and loop.driven)
        elif self.values.has_changes and membership.joined:
            raise ValueError(
                "papilio: job.values needs a loop over job.steps() or job.batches(), or check=True"
            )
        elif has_substitute:  # without a gather, each rank decides by its own report
            self._decide(Table({membership.rank: Report(has_substitute=True)}), scaler)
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

    def _agree_on_update(self, norm: Any, scaler: Any, has_substitute: bool, timed: bool) -> None:
        membership, stragglers, skips = self._membership, self.stragglers, self.loop.skips
        if not membership.joined:
            return
        own = Report(
            busy=stragglers.take_busy_time() if timed else 0,
            check=self.check.row(norm, scaler) if self.gradients.measures else None,
            contributors=self._replicas.averages.row() if self._replicas else None,
            batch=self.batch_check.row() if self._replicas else None,
            shards=self.progress.row(),
            snapshots=self.job.snapshots.row() if timed else None,
            draw=self.validation.draw() if self.validation else 0,
            has_substitute=has_substitute,
            has_values=self.values.has_changes,
            skipped_steps=skips.steps,
            has_no_data=skips.has_no_data,
            skipped_batches=skips.batches,
            terminates=timed and self.job.termination.is_requested,
        )
        leaves = timed and stragglers.too_slow and not self._per_rank.needs_everyone
        table = membership.gather(own, stays=not leaves)
        membership.be_patient()
        if any(one.has_values for one in table.everyone.values()):
            self.values.exchange()
        if not (verdict := self._decide(table, scaler)):
            return
        self.departures.on_requests([verdict.terminates])
        if own.snapshots:
            rows = table.everyone.items()
            self.job.snapshots.on_rows({r: one.snapshots for r, one in rows if one.snapshots})
        if timed:
            busy = {rank: one.busy for rank, one in table.validators.items()}
            stragglers.compare(busy | {membership.rank: own.busy})
            for rank in verdict.left_out - {membership.rank}:
                membership.say(f"rank {rank} is evicted for now; the job is faster without it")
        if own.shards:
            self.progress.commit(table.map(lambda one: one.shards))
        if self.validation:
            uncounted = table.everyone.keys() if verdict.skips else verdict.excluded
            if self.validation.on_gradients(table.map(lambda one: one.draw), uncounted):
                stragglers.restart_clock()
        if own.check and not self._skips:
            self._counterparts.compare_gradients(norm)

    def _decide(
        self, table: Table[Report], scaler: Any, updates: bool = True
    ) -> StepVerdict | None:
        """Carries out the verdict on the table. Returns None if this rank has been evicted."""
        job, membership = self.job, self._membership
        mismatches = self.batch_check.examine(table) if self._replicas else []
        evidence = self.check.evidence(table, scaler)
        if not membership.joined:  # a member has got the same results as all others
            return None
        masks = (one.contributors.ranks for one in table.everyone.values() if one.contributors)
        facts = Facts(
            membership.members,
            membership.banned,
            membership.returned,
            job.order.readers.of if job.order else {},
            bans.from_words(masks),
            evidence,
            bool(mismatches),
            updates,
        )
        verdict = self.check.rules.decide(table, facts)
        if verdict.stop:
            raise finite.stopped(membership.rank, job.position, *verdict.stop)
        self._skips |= bool(verdict.skips)
        for reason in verdict.skips:
            self._on_skip(reason)
        if self._replicas:
            self._replicas.averages.follow(list(table.everyone), Skip.REPLICAS in verdict.skips)
            self._replicas.averages.exclude(verdict.excluded)
        for error in mismatches:  # the restarted replica opens its data anew
            if membership.rank in membership.layout.expand(error.ranks):
                raise error
            membership.say(str(error).removeprefix("papilio: "))
        self.check.carry_out(verdict.check, scaler)
        return verdict

    def _on_skip(self, reason: Skip) -> None:
        step = self.job.position.step
        match reason:
            case Skip.LATE_SKIP | Skip.PARTIAL_SKIP:
                self.loop.skips.explain(reason)
            case Skip.REPLICAS:
                self._membership.say(f"step {step} is discarded, because {reason.value}")
            case Skip.SUBSTITUTE:
                self._substitutes.discard(step)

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
            # An EMA that was copied before DDP's broadcast would differ for the whole run.
            if job.checkpoints and not replica.in_ddp_join:
                self.check.request_repair(self._find_drift())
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
        if not (in_place := self.job.boundary(place, self._repair)):
            self._outside_saves.watch()
        return in_place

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
        self.check.rules.discarded = 0  # newcomers have not counted
        if self._replicas:
            self._replicas.averages.exclude(self.excluded)
        self.stragglers.too_slow = False
        self.stragglers.restart_clock()

    def _find_drift(self) -> dict[int, tuple[bool, str]]:
        are_equal = self.gradients.measures and self._per_rank.likeness == Likeness.EQUAL
        return find_drift(self.job) if are_equal and self.job.position.step > 0 else {}

    def compare_objects(self) -> None:
        """A collective. The check covers only the model and the optimizers."""
        in_tensors, drift = max(self._find_drift().values(), default=(False, ""))
        cause = f"{drift}, and the checkpoint of this step has only one of them"
        self.loop.saver.stop = (cause, REMEDY) if in_tensors else ()
        if drift and self._membership.rank == self._membership.members[0]:
            self._replica.say_once(f"{drift}, but a returning rank gets only one of them. {REMEDY}")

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
