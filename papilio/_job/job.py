"""What happens around each optimizer step of an attached training."""

import functools
import time
from collections.abc import Sequence
from typing import Any

from papilio._api import _backend
from papilio._discovery import discovery, start
from papilio._elastic.hsdp.replicas import ReplicaMembership
from papilio._elastic.stragglers import Stragglers
from papilio._errors import Evicted, PeerFailed
from papilio._group import exchange, roles
from papilio._group.layout import Layout
from papilio._job.settings import Settings
from papilio._job.step_hooks import StepHooks
from papilio._links import backups
from papilio._membership import live
from papilio._membership.followers import Followers
from papilio._membership.membership import POLL, Membership
from papilio._membership.planner import Planner
from papilio._replication import early
from papilio._replication.check import Check, why_replicas_may_differ
from papilio._replication.checkpoints import Checkpoints
from papilio._replication.gradients import Gradients
from papilio._replication.sync import synchronize
from papilio._runtime import _gpus
from papilio._state import companions, fsdp
from papilio._state.replica import Replica
from papilio._state.snapshot import Snapshot
from papilio._validation.accounts import Accounts
from papilio._validation.steps import Steps

# The step number of a restarted rank until it has the state. Unlike 0, it is no multiple of a save
# interval, so the script does not save its untrained weights.
WARM_UP_STEP = 1
_TRIES = 8  # of joining
_BACKUP_SHARE = 0.005  # of the time, if only the global generators are per-rank state


class Job:
    replica_type = Replica

    def __init__(
        self, model: Any, optimizers: list, others: Sequence, group: Any, settings: Settings
    ) -> None:
        self.backend = backend = _backend(group)
        self.settings = settings
        mesh = fsdp.mesh_of(model, optimizers, group)
        if backend._alone:
            fsdp.clear_uninitialized(model)
        self.replica = self.replica_type(
            model,
            optimizers,
            others,
            settings.local,
            functools.partial(exchange.say, backend),
            mesh,
        )
        self.replica.discover()  # refuses what cannot be transferred, before it matters
        _gpus.watch(backend, self.replica.parameters())
        self.position = self.replica.position
        self.states_received = 0
        self.joins = 0
        self.work = 0  # backward passes and optimizer steps of this process
        self.driven = False  # a job-driven loop runs
        self.attempted = False  # an optimizer step, since the last boundary
        self._steps = 0  # of this process
        self._updates = 0  # calls of the last optimizer that have begun
        self._catching_up = False  # it has the state, and runs to the place of the members
        self._prepared = self._skips = False
        self._next_backup = 0.0
        options = backend._settings.as_dict()
        busy_limit = options["patience"] if options["mode"] == "bounded" else settings.busy_timeout
        self._first_attachment = backend._number not in live.busy_limits
        live.busy_limits[backend._number] = busy_limit
        backend._train_alone(replicas=True)
        arguments = (
            backend,
            lambda: discovery.connect(backend),
            settings.wait,
            Followers(group, busy_limit, live.busy_limits),
        )
        self._hsdp = None if mesh is None else ReplicaMembership(*arguments, mesh)
        self.membership: Membership = self._hsdp or Membership(
            *arguments, Layout([[rank] for rank in range(backend.size())])
        )
        self.membership.followers.discover()
        live.memberships[backend._number] = self.membership
        self.gradients = Gradients(self._on_backward)
        fsdp.on_unshard(model, self.gradients.watch_gathered)
        self.stragglers = Stragglers(self.membership, self.gradients, settings.busy_timeout)
        self.check = Check(self.membership, self.replica, settings.norm_limit)
        self.checkpoints = Checkpoints(
            self.membership, self.replica, settings.checkpoint, settings.keep
        )
        self._planner = Planner(self.membership)
        self.accounts: Accounts | None = None
        self.validation: Steps | None = None
        self._offer = None
        # The ranks of a sharded replica must ask together, which downloads would prevent.
        if self.membership.links and mesh is None:
            contacts = self.membership.links.contacts
            self._offer = early.Offer(contacts, self._snapshot, lambda: self._updates)
        self._hooks = StepHooks(optimizers, self._before_update)

    def _snapshot(self) -> Snapshot:
        return self.replica.snapshot(self.replica.parts())

    def begin(self) -> None:
        settings = self.settings
        if settings.audit or settings.ledger is not None:
            self.accounts = Accounts(self.membership, self.replica, settings.ledger)
            self.validation = self._validation(self.accounts)
        self.stragglers.be_patient()
        self.update_hooks()
        if not self.membership.was_member:
            self.position.step = WARM_UP_STEP
            self.checkpoints.check_folder()
            if backup := self.membership.discovery.backup():
                self.replica.load_own_state(backup)
            return
        self._publish_start()
        if trainer := companions.running_trainer(self.replica.optimizers):
            self.position.step = trainer.state.global_step  # it may have resumed
        self.checkpoints.resume()
        if self.validation:
            self.validation.begin()
        if self.accounts:
            self.accounts.begin()
        unknown = sorted(set(self.replica.undecided) - self.replica.per_rank)
        if unknown and len(self.membership.members) == 1 < self.backend.size():
            self.membership.say(
                f"members that join take over this rank's {', '.join(unknown)}. If each rank needs "
                "its own, as for a position in its data, pass the object in `local`"
            )

    def _validation(self, accounts: Accounts) -> Steps | None:
        return Steps(self.membership, self.replica, self.check, accounts, self.settings)

    def close(self, well: bool) -> None:
        if self.validation:
            self.validation.end_step()
        if self.accounts:
            self.accounts.ledger.close()
        self._hooks.close()
        self.gradients.close()
        if self._offer:
            self._offer.close()
        self.membership.close(well)

    def _publish_start(self) -> None:
        try:
            if self._first_attachment:
                start.leave(self.backend, complete=self.warmed_up)
        except RuntimeError as error:
            self.membership.say(
                f"the store does not accept the record of how the job began "
                f"({str(error).splitlines()[0]}); the first collectives of a restarted rank "
                "will return only its own values"
            )

    # Before the first step.

    def prepare(self, before_step: bool = False) -> None:
        """Takes in what the script has created since ``attach()``."""
        if self._prepared:
            return
        self._prepared = True
        self.checkpoints.complete_resume(self.replica.discover(), before_step)
        self.membership.followers.discover()
        self.update_hooks()
        if self.membership.was_member:
            self.replica.restore_random()

    def update_hooks(self) -> None:
        checks = self.settings.check
        if checks is None:
            checks = bool(self.replica.wrappers or self._hsdp) or self.driven
            if checks and (why := why_replicas_may_differ(self.replica)):
                self.replica.say_once(f"the continuous check is off, because {why}")
                checks = False
        self.gradients.measures = checks
        if checks or self.driven or self._hsdp:
            self.gradients.watch(self.replica.parameters())
            self._hooks.add_scalers(companions.scalers_in(self.replica.things.values()))

    @property
    def warmed_up(self) -> bool:
        """DDP regroups its buckets once, with a collective, so new ranks must do that alone."""
        return self._steps >= 2 + any(ddp.static_graph for ddp in self.replica.wrappers)

    @property
    def _in_ddp_join(self) -> bool:
        return any(ddp._join_config.enable for ddp in self.replica.wrappers)

    @property
    def excluded(self) -> set[int]:
        """The ranks whose gradients do not count."""
        return self.membership.layout.expand({*self.check.judge.excluded, *self.membership.banned})

    # Within a step.

    def _on_backward(self) -> None:
        self.work += 1
        if self.validation and self.driven:
            self.validation.on_backward()
        if self._hsdp:  # prepare() would free the parameters that the backward pass is using
            self._hsdp.guard.armed = self.membership.joined
        elif not self.backend._is_shut_down:
            self.prepare()
            self.stragglers.begin_step()

    def _before_update(self, optimizer: Any, scaler: Any) -> bool:
        """Returns True if the update must be skipped."""
        if self.backend._is_shut_down:
            return False
        self.prepare()
        if self.validation and not self.driven:
            raise RuntimeError(
                "papilio: `audit` and `ledger` need a loop over job.steps() or job.batches()"
            )
        last = optimizer is self.replica.optimizers[-1]
        self.attempted |= last
        self._updates += last
        self.work += 1
        norm = self.gradients.take_norm()
        if self._in_ddp_join:
            self.replica.say_once("the continuous check is off, because ranks in join() skip steps")
        elif self.membership.joined and (self.gradients.measures or self.driven or self._hsdp):
            self._skips |= self._compare(norm, scaler, last and self.driven)
        if self.validation:
            self.validation.end_step()
        skips, self._skips = self._skips, self._skips and not last
        # The loop body continues on an evicted rank, and must not see an unaveraged update.
        return skips or (self.driven and self.membership.was_member and not self.membership.joined)

    def _compare(self, norm: Any, scaler: Any, timed: bool) -> bool:
        membership, stragglers, checks = self.membership, self.stragglers, self.gradients.measures
        averaged = self._hsdp.averages.row() if self._hsdp else []
        row = [
            stragglers.take_busy_time() if timed else 0,
            *averaged,
            *(self.check.row(norm, scaler) if checks else ()),
            *([self.validation.draw()] if self.validation else ()),
        ]
        table = membership.gather(row, stays=not (timed and stragglers.too_slow))
        stragglers.be_patient()
        draws = {rank: theirs.pop() for rank, theirs in table.items()} if self.validation else {}
        if timed and membership.joined:
            busy = {rank: theirs[0] for rank, theirs in roles.trusted(self.backend, table).items()}
            stragglers.compare(busy | {membership.rank: row[0]})
            for rank in table.keys() - {membership.rank, *membership.members}:
                membership.say(f"rank {rank} is left out for now; the job is faster without it")
        split, skips = 1 + len(averaged), False
        if self._hsdp:
            rows = {rank: theirs[1:split] for rank, theirs in table.items()}
            skips = self._hsdp.averages.decide(rows, self.position.step)
        if checks:
            skips |= self.check.decide({r: theirs[split:] for r, theirs in table.items()}, scaler)
        self._apply_exclusions()
        if self.validation and membership.joined:
            uncounted = table.keys() if skips else self.excluded
            if self.validation.on_gradients(draws, uncounted):
                stragglers.restart_clock()
        return skips

    def _apply_exclusions(self) -> None:
        if self._hsdp:
            self._hsdp.averages.exclude(self.excluded)

    # Between two steps.

    def end_step(self, place: str) -> bool:
        """Returns what ``boundary()`` returns."""
        self.prepare()
        self.attempted = False
        was_warm = self.warmed_up
        self._steps += 1
        if self._steps == 1:
            self._snapshot()  # names optimizer state that cannot travel
            if self.replica.undecided:
                table = self.membership.gather(self.replica.fingerprints())
                self.replica.classify(roles.trusted(self.backend, table).values())
        self.membership.followers.discover(late=was_warm)
        if self.warmed_up and not was_warm:
            self._end_warm_up()
        if not self.driven:
            self.stragglers.count_stalls()
        self._back_up()
        return self.boundary(place)

    def _end_warm_up(self) -> None:
        if self.membership.joined:
            self._publish_start()
        self.backend._end_first_results()
        self.membership.watch.admits = True

    def _back_up(self) -> None:
        began = time.monotonic()
        if began < self._next_backup or not self.membership.joined:
            return
        cpu = time.thread_time()
        if len(state := self.replica.own_state()) <= backups.LARGEST:
            self.membership.watch.backups[:] = [state]
        else:
            names = ", ".join(sorted(self.replica.per_rank))
            self.replica.say_once(f"a restarted rank starts {names} anew, because it exceeds 4 MiB")
        if self.replica.per_rank and len(state) <= backups.LARGEST:
            self.membership.watch.wake()  # an older data position would repeat samples
        else:
            self._next_backup = began + (time.thread_time() - cpu) / _BACKUP_SHARE

    def boundary(self, place: str) -> bool:
        """Members may change here, and a rank outside the job joins once it has warmed up.

        ``place`` names the loop that the script is in. Returns False if the members turn out to be
        at another place; this rank then has their state, but stays outside.
        """
        membership = self.membership
        self.stragglers.be_patient()
        if membership.joined and membership.rank not in membership.members:
            membership.on_too_slow()
        self.position.place = place
        self.states_received += self.check.repair()
        if self._offer:
            self._offer.on_boundary()
        if not self.admit(place):
            membership.on_evicted(self._steps)
        return membership.joined or not self.warmed_up or self.join(place)

    def admit(self, place: str) -> bool:
        """A member's part of a boundary. Returns False if this rank has been evicted."""
        membership = self.membership
        try:
            if self.accounts and self.accounts.close_window():
                self.stragglers.restart_clock()
            if membership.joined and not self._in_ddp_join and self._planner.on_boundary():
                self.stragglers.restart_clock()
            if membership.joined and membership.boundary():
                self._enter_view(place, joining=False)
        except Evicted:  # after its last collective, for example in the optimizer
            return False
        return not self.backend._left_behind

    def join(self, place: str) -> bool:
        """A rank may be evicted again before it has the state, or its donors may die."""
        error = PeerFailed(f"papilio: rank {self.membership.rank} was evicted each time it joined")
        if self._offer and self.membership.links and not self._catching_up:
            self.membership.withdraw()
            download = early.Download(self.membership.links, self.settings.wait)
            self.replica.early = download.run(self._snapshot())
        for _ in range(_TRIES):
            self.membership.withdraw()
            self.membership.join()
            try:
                self._enter_view(place, joining=True)
            except PeerFailed as failure:
                error = failure
                self.membership.say(f"this rank was admitted but got no state ({error}); retrying")
                continue
            if self.membership.joined:
                self.membership.was_member = True
                self.joins += 1
                self.replica.restore_random()
                self._catching_up = self.position.place != place
                if self._catching_up:
                    self.membership.withdraw()
                else:
                    self.membership.say(f"has rejoined at step {self.position.step}")
                return self.membership.joined
        raise error

    def _enter_view(self, place: str, joining: bool) -> None:
        self.stragglers.be_patient()
        self.states_received += synchronize(self.membership, self.replica, lacks=joining)
        self.membership.gather(stays=self.position.place == place)
        self._apply_exclusions()
        self.stragglers.too_slow = False
        self.stragglers.restart_clock()
        self._planner.on_view()
        if self.accounts and self.membership.joined:
            self.accounts.on_view()

    def equalize(self) -> None:
        """A collective that compares everything, before the state is saved or handed back."""
        self.stragglers.be_patient()
        self.states_received += self.check.repair()
        if self.gradients.measures and self.membership.joined:
            self.states_received += synchronize(self.membership, self.replica)

    def finish(self, loop: str) -> None:
        """At the end of a loop, the members wait for live ranks that need the final state."""
        membership, place = self.membership, f"the end of {loop}"
        membership.publish_progress(self.position.epoch, finishing=True)
        deadline = time.monotonic() + live.busy_limits[self.backend._number]
        membership.gather()
        self.equalize()
        if self.accounts:
            self.accounts.close_window(last=True)
        while self.boundary(place) and self.warmed_up:
            late = membership.latecomers() if time.monotonic() < deadline else []
            table = roles.trusted(self.backend, membership.gather([len(late)]))
            if membership.joined and not any(count for (count,) in table.values()):
                break
            for rank in late:
                self.replica.say_once(
                    f"this rank waits for rank {rank} to fetch the final state (see busy_timeout)"
                )
            time.sleep(POLL)
        if self._hsdp:  # a rank that saves the final model must outlive the others
            self._hsdp.guard.armed = False
        membership.publish_progress(self.position.epoch)
