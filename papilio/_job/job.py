"""What every training has: its members, their shared state, and its checkpoints."""

import contextlib
import pathlib
import sys
import time
from collections.abc import Callable, Collection
from typing import Any, NamedTuple

import torch.distributed as dist

from papilio._backend.group.group import Group
from papilio._backend.group.view import is_miner
from papilio._backend.monitoring import _snapshot
from papilio._backend.runtime import _gpus, _notes
from papilio._errors import Evicted, PeerFailed
from papilio._job import setup
from papilio._job.audits.accounts import Accounts
from papilio._job.checkpoints.checkpoints import Checkpoints
from papilio._job.checkpoints.own_states import OwnStates
from papilio._job.checkpoints.resume import Resume
from papilio._job.checkpoints.shelf import Shelf
from papilio._job.data.order import Order
from papilio._job.definition.definition import Definition
from papilio._job.definition.definition_rules import Section
from papilio._job.place import Place, Stretch
from papilio._job.schedule_watch import ScheduleWatch
from papilio._job.settings import Settings
from papilio._job.snapshots.snapshots import Snapshots
from papilio._job.transfer.early import Prefetch
from papilio._job.transfer.sync import synchronize
from papilio._job.unit import SingleRank, Unit
from papilio._job.upkeep.goodput import Goodput, summary
from papilio._job.upkeep.hangs import HangWatch
from papilio._job.upkeep.termination import Termination
from papilio._membership.discovery import start
from papilio._membership.followers import Followers
from papilio._membership.membership import POLL, Membership
from papilio._membership.planner import Planner
from papilio._state import companions
from papilio._state.replica import Replica

# The step number of a restarted rank until it has the state. Unlike 0, it is no multiple of a save
# interval, so the script does not save its untrained weights.
WARM_UP_STEP = 1
_SERVE_OPEN_JOB = "60"  # seconds, in which the volunteers that wait start their ranks again
_TRIES = 8  # of joining


class _Delay(NamedTuple):
    """Why a member stays at the end of a loop."""

    awaited: int  # ranks that lack the final state
    serves: bool
    terminates: bool  # it cannot stay, because the final save must precede its end


class _Entry(NamedTuple):
    """What a member says once a new view has the state."""

    newer_step: int  # of a checkpoint that a joining rank has brought
    goodput: list[float]


def open_membership(
    replica: Replica,
    process_group: Any,
    settings: Settings,
    kind: Callable[[Group, Followers, float], Membership] = Membership,
) -> Membership:
    group = Group.of(process_group)
    replica.discover()  # refuses what cannot be transferred, before it matters
    _gpus.watch(group, replica.parameters())
    bounded = group.option("mode") == "bounded"
    busy_limit = group.option("patience") if bounded else settings.busy_timeout
    followers = Followers(process_group, busy_limit, lambda one: one.find(Membership))
    followers.hold_replicas = replica.grid is not None
    membership = kind(group, followers, settings.wait)
    followers.discover()
    return membership


class Role:
    """How a rank takes part in the job. This base class is a member of the process group."""

    def __init__(self, job: "Job") -> None:
        self._job = job

    def enter(self, place: str) -> bool:
        """Joins at a boundary. Returns False if the members are elsewhere in the script."""
        return self._job.join(place)

    def current_epoch(self) -> int:
        """Returns the job's epoch to a rank that is outside."""
        return self._job.membership.current_epoch()

    def awaited_miners(self) -> int:
        """Counts the miners that lack the final state at the end of a loop."""
        return 0


class Job:
    """It knows nothing about optimizer steps. The training that holds it calls the boundaries."""

    def __init__(self, membership: Membership, replica: Replica, settings: Settings) -> None:
        self.group = membership.group
        self.membership = membership
        self.replica = replica
        self.position = replica.position
        self.settings = settings
        self.definition = definition = Definition(membership, self.position)
        definition.setup[Section.RULES] |= setup.rules_of(settings)
        definition.setup[Section.SETTINGS] |= setup.settings_of(
            replica, settings, with_schedules=definition.invited
        )
        self._own_states = own_states = OwnStates(membership, replica)
        self.checkpoints: Checkpoints | None = None
        self._resume: Resume | None = None
        shelf = None
        if settings.checkpoint is not None:
            shelf = Shelf(pathlib.Path(settings.checkpoint).expanduser().absolute())
            self.checkpoints = Checkpoints(
                membership, replica, definition, shelf, own_states, settings.keep
            )
            self._resume = Resume(membership, replica, definition, shelf, own_states)
        self.snapshots = Snapshots(membership, replica, definition, shelf)
        self.prefetch: Prefetch | None = None  # fetches state before this rank joins
        self.unit: Unit = SingleRank()
        self.order: Order | None = None  # while job.batches() runs
        replica.has_checkpoints, replica.expects_joins = bool(self.checkpoints), definition.invited
        self.accounts: Accounts | None = None
        self.states_received = 0
        self.joins = self.views = 0
        self.local_steps = 0  # of this process
        self.prepared = False
        self.counts_steps = False  # the script uses job.every()
        self.warmed_up = False  # this rank may join
        self.is_miner = self.group.credentials is not None and is_miner(self.group.record)
        self.follows = False  # it takes part as a miner that is no member of the group
        self.role = Role(self)
        self.on_view: Callable[[], None] = lambda: None
        self.on_pause: Callable[[], None] = lambda: None  # after work that belongs to no step
        self.on_tie: Callable[[list[list[int]]], None] = lambda rivals: None  # see synchronize()
        self.goodput = Goodput(time.monotonic)
        self.hangs = HangWatch(membership, settings.busy_timeout, settings.wait)
        self.hangs.is_client = lambda: self.follows
        self.termination = Termination(lambda: self.group.is_member and not self.follows)
        if self.checkpoints:
            self.termination.is_writing = lambda: bool(self.position.pending)
            self.termination.finish_write = self.checkpoints.close
        self._is_closed = False
        self._planner = Planner(membership)
        self._schedule_watch = ScheduleWatch(membership, replica)
        self._catching_up = False  # it has the state, and runs to the place of the members

    @property
    def joined(self) -> bool:
        return self.membership.joined or self.follows

    @property
    def takes_snapshots(self) -> bool:
        return self.settings.snapshots and self.snapshots.is_possible

    def open_accounts(self, measures_miners: bool = True) -> None:
        if self.settings.audit or self.settings.ledger is not None:
            path = self.settings.ledger
            self.accounts = Accounts(self.membership, self.replica, path, measures_miners)

    def begin(self, waits: bool) -> None:
        """The job's first members compare their definitions, and resume from a checkpoint.

        Unless it ``waits``, it is no collective, and the first loop compares the definitions.
        """
        self.hangs.start()
        _snapshot.sections["goodput"] = self.group.keep(Goodput, self.goodput).seconds
        self.membership.be_patient()
        ranks = self.unit.ranks or self.membership.layout.replica_of[self.membership.rank]
        if len(ranks) > 1:
            self._own_states.share_steps(ranks, self._gather_in_replica, self.is_miner)
        if not self.membership.was_member:
            self.position.step = WARM_UP_STEP
            if self._resume:
                self._resume.check_folder()
            self._own_states.restore()
            return
        self._publish_start()
        if waits:
            self.definition.establish(self.definition.setup)
        if trainer := companions.running_trainer(self.replica.optimizers):
            self.position.step = trainer.state.global_step  # it may have resumed
        has_resumed = self.takes_snapshots and self.snapshots.begin()
        if self._resume and has_resumed:
            _notes.tell(_notes.Note.CHECKPOINTS)
        elif self._resume:
            self._resume.run()
        if self.accounts:
            self.accounts.begin()
        unknown = sorted(set(self.replica.undecided) - self.replica.per_rank)
        if unknown and len(self.membership.members) == 1 < self.group.size:
            self.membership.say(
                f"members that join take over this rank's {', '.join(unknown)}. If each rank needs "
                "its own, as for a position in its data, pass the object in `local`"
            )

    def _gather_in_replica(self, value: list) -> list:
        if (grid := self.replica.grid) is None:
            return self.unit.gather("the choice of a backup", value, self.settings.wait)
        values: list = [None] * len(grid.replica)
        dist.all_gather_object(values, value, grid.inside)
        return values

    def close(self, well: bool) -> None:
        if self.accounts:
            self.accounts.ledger.close()
        if self.prefetch:
            self.prefetch.close()
        self.hangs.on_loop_end()
        self.snapshots.close()
        self.termination.release()
        self.membership.close(well and not self.termination.has_left)
        if not self._is_closed:
            self._is_closed = True
            self._report_goodput()
        # After an error, the write ends at the interpreter's exit, when nobody waits for this rank.
        if self.checkpoints and not hasattr(sys, "last_value"):
            self.checkpoints.close()
        self.hangs.close()

    def _report_goodput(self) -> None:
        membership = self.membership
        leads = membership.was_member and membership.members[:1] == [membership.rank]
        if leads and not self.is_miner and (line := summary(self.goodput.seconds())):
            membership.say(line)

    def _publish_start(self) -> None:
        try:
            if self.membership.is_first:
                start.leave(self.group, complete=self.warmed_up)
        except RuntimeError as error:
            self.membership.say(
                f"the store does not accept the record of how the job began "
                f"({str(error).splitlines()[0]}); the first collectives of a restarted rank "
                "will return only its own values"
            )

    def prepare(self, before_step: bool) -> None:
        """Takes in what the script has created since ``attach()``. Call it once."""
        self.prepared = True
        late = self.replica.discover()
        if self._resume:
            self._resume.complete(late, before_step)
        self.snapshots.on_prepared(bool(late), is_in_loop=before_step)
        self.membership.followers.discover()
        if self.membership.was_member:
            self.replica.restore_random()

    def end_warm_up(self) -> None:
        self.warmed_up = True
        if self.membership.joined:
            self._publish_start()
        self.group.end_first_results()
        self.membership.watch.admits = True

    def on_local_step(self) -> None:
        self.local_steps += 1
        if self.local_steps == 1:
            self.replica.try_out()
        if not (self.is_miner and self.settings.audit):  # the job dictates its learning rate
            self._schedule_watch.on_step()

    def book_step(self, excluded: Collection[int]) -> None:
        """A job with invitations has no planned size, so its empty slots are no loss."""
        members = self.membership.members
        planned = len(members) if self.definition.invited else self.group.size
        counted = sum(rank not in excluded for rank in members) if self.joined else 0
        self.goodput.on_step(counted / max(planned, 1))
        self.hangs.on_step()

    def back_up(self) -> None:
        if self.joined and not self.membership.layout.is_one_replica:  # else nobody can rejoin
            self._own_states.back_up(self.local_steps)

    def synchronize(self, lacks: bool = False) -> None:
        self.states_received += synchronize(
            self.membership, self.replica, lacks, on_tie=self.on_tie
        )

    # Between two steps.

    def boundary(self, place: str, repair: Callable[[], None] = lambda: None) -> bool:
        """Members may change here, and a rank outside the job joins once it has warmed up.

        ``place`` names the loop that the script is in. Returns False if the members turn out to be
        at another place; this rank then has their state, but stays outside.
        """
        membership = self.membership
        membership.be_patient()
        if membership.joined and membership.rank not in membership.members:
            membership.on_too_slow()
        self.position.place = place
        with self.goodput.spending("admitting"):
            repair()
            if self.prefetch:
                self.prefetch.on_boundary()
            if not self.admit(place):
                membership.on_evicted(self.local_steps)
        with self.hangs.joining():
            return self.keep_together() or not self.warmed_up or self.role.enter(place)

    def keep_together(self) -> bool:
        """Leaves the job if another rank of the unit is outside. Returns whether all are inside."""
        joined = self.membership.joined
        if not (inside := all(self.unit.gather("a step boundary", joined))) and joined:
            self.membership.withdraw()
        return inside

    def admit(self, place: str) -> bool:
        """A member's part of a boundary. Returns False if this rank has been evicted."""
        membership = self.membership
        try:
            if self.accounts and self.accounts.close_window():
                self.on_pause()
            if membership.joined and not self.replica.in_ddp_join and self._planner.on_boundary():
                self.on_pause()
            if membership.joined and membership.boundary():
                self._enter_view(place, joining=False)
        except Evicted:  # after its last collective, for example in the optimizer
            return False
        return not self.group.is_evicted

    def join(self, place: str) -> bool:
        """A rank may be evicted again before it has the state, or its donors may die."""
        error = PeerFailed(f"papilio: rank {self.membership.rank} was evicted each time it joined")
        if not self.joins:
            self.definition.verify_in_advance()
        # Each rank of a unit may be evicted.
        for tries_left in reversed(range(_TRIES * max(1, len(self.unit.ranks)))):
            self.membership.withdraw()
            if self.prefetch and not self._catching_up:
                self.prefetch.before_admission()
            self.unit.gather("the request to join", None, self.settings.wait)
            self.membership.join()
            ready, failed = False, not self._has_whole_unit()
            try:
                ready = not failed and self._enter_view(place, True, insists=not tries_left)
            except PeerFailed as failure:
                error, failed = failure, True
                self.membership.say(f"this rank was admitted but got no state ({error}); retrying")
            # An evicted rank may wait for its donors until they change their view, so the rest of
            # its unit must not hold them up.
            if not (stays := ready and self.membership.joined and self._has_whole_unit()):
                self.membership.withdraw()
            stays = all(self.unit.gather("the admission", stays, self.settings.wait))
            if not (ready or failed) and self.order:
                self.order.catch_up()
            elif stays:
                self.membership.was_member = True
                self.joins += 1
                self.replica.restore_random()
                self._catching_up = self.position.place != place
                if self._catching_up:
                    self.membership.withdraw()
                else:
                    self.membership.say(f"has rejoined at step {self.position.step}")
                # If this rank has been evicted since, its whole unit leaves at the next boundary.
                return not self._catching_up
        raise error

    def _has_whole_unit(self) -> bool:
        return {*self.unit.ranks} <= {*self.membership.members}

    def attend(self, place: str, is_awaited: Callable[[], bool]) -> bool:
        """Enters the group at that place, if the members still wait there for this rank."""
        membership, received = self.membership, self.states_received
        membership.discovery.admission()  # it may have answered a request that was given up
        with contextlib.suppress(PeerFailed):
            entered = membership.join(is_awaited) and self._enter_view(place, True, insists=True)
            if entered and membership.joined and self.position.place == place:
                self.states_received = received
                return True
        membership.withdraw()
        return False

    def plan_again(self) -> None:
        """A collective, after members have left whose links may have set the pace."""
        if self.membership.joined and len(self.membership.members) > 1 and self.group.link_plan():
            self.group.measure_links()

    def _enter_view(self, place: str, joining: bool, insists: bool = False) -> bool:
        """Returns False if this rank stays outside to read its data, unless it ``insists``."""
        membership, ready, newer = self.membership, True, 0
        membership.be_patient()
        if joining and self.prefetch:
            self.prefetch.after_admission()
        self.synchronize(lacks=joining)
        stays = self.position.place == place
        if joining and membership.joined:
            self.definition.verify_joiner()
            ready = not stays or self.order is None or self.order.is_ready() or insists
            newer = self._resume.newer_step() if self._resume else 0
        entries = membership.gather(
            _Entry(newer, self.goodput.totals()), stays and ready
        ).validators
        if self._resume:
            self._resume.announce({rank: entry.newer_step for rank, entry in entries.items()})
        if joining:
            self.goodput.take_over(max((entry.goodput for entry in entries.values()), key=sum))
        self.views += 1
        self.on_view()
        self._planner.on_view()
        if self.accounts and membership.joined:
            self.accounts.on_view()
        return ready

    def only_serves(self, loop: str) -> bool:
        """A collective. Whether this loop had ended, maybe with ``break``, and must not go on."""
        if not (self._resume and self.definition.invited and self.membership.joined) or self.views:
            return False
        stored = Place.parse(self._resume.place)
        return stored.is_end and stored.loop == loop and self._resume.is_asked_to_serve()

    def finish(self, loop: str, equalize: Callable[[], None]) -> None:
        """At the end of a loop, the members wait for live ranks that need the final state."""
        membership = self.membership
        self.hangs.on_loop_end()
        loop = Place.parse(loop).loop  # members may have left it in different epochs
        place = str(Place(loop, stretch=Stretch.END))
        membership.publish_progress(self.position.epoch, finishing=True)
        serves_until = time.monotonic()
        if self._resume and Place.parse(self._resume.place).loop == loop:
            serves_until += self._resume.begin_serving(_SERVE_OPEN_JOB if setup.manifest() else "0")
        deadline = serves_until + membership.followers.busy_limit
        membership.assemble()
        equalize()
        if self.accounts:
            self.accounts.close_window(last=True)
        while self.boundary(place) and self.warmed_up:
            if self.accounts:  # for the ranks that have joined since the last line
                self.accounts.ledger.catch_up()
            late, miners = membership.latecomers(), self.role.awaited_miners()
            if time.monotonic() >= deadline:
                late, miners = [], 0
            serves = time.monotonic() < serves_until
            own = _Delay(len(late) + miners, serves, self.termination.is_requested)
            reasons = membership.gather(own).validators.values()
            if not serves and any(reason.serves for reason in reasons):
                self.replica.say_once(
                    "this rank has the final model, and continues its script once the founder has "
                    "stopped serving it (--serve)"
                )
            is_urgent = any(reason.terminates for reason in reasons)
            ends = membership.joined and (is_urgent or not any(map(any, reasons)))
            if all(self.unit.gather("the last boundary of a loop", ends)):
                break
            for rank in late:
                self.replica.say_once(
                    f"this rank waits for rank {rank} to fetch the final state (see busy_timeout)"
                )
            time.sleep(POLL)
        membership.on_finished()
        _notes.tell(_notes.Note.FINISHED)
        membership.publish_progress(self.position.epoch)
