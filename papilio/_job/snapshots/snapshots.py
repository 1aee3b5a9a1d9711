"""Takes the snapshots of a job with one replica, and resumes from them."""

import dataclasses
import functools
import itertools
import json
import sys
import time
import zlib
from collections.abc import Collection, Mapping
from typing import Any

from torch.distributed import DistError

from papilio._backend.runtime import _snapshot_memory
from papilio._errors import CheckpointError
from papilio._job.checkpoints import checkpoint_folder
from papilio._job.checkpoints.shelf import Shelf
from papilio._job.definition.definition import Definition
from papilio._job.definition.definition_rules import Section
from papilio._job.snapshots import neighbours, recovery
from papilio._job.snapshots.area import Area, Label
from papilio._job.snapshots.areas import COPIES, Areas
from papilio._job.snapshots.capture import Capture, Changed, Plan
from papilio._job.snapshots.encoding import Encoding
from papilio._job.snapshots.pace import SNAPSHOT_SHARE, Pace
from papilio._job.snapshots.rules import Room, Row, Schedule
from papilio._membership.membership import Membership
from papilio._state import ddp
from papilio._state.replica import Replica

_LAST_WAIT = 5.0  # seconds for which a job that ends waits for each thread
_jobs = itertools.count()  # of this process


class Snapshots:
    """It does nothing before ``begin()``. All ranks call the same methods."""

    def __init__(
        self, membership: Membership, replica: Replica, definition: Definition, shelf: Shelf | None
    ) -> None:
        self.own_parts: dict[str, Any] = {}  # further state of this rank
        self._membership = membership
        self._replica = replica
        self._position = replica.position
        self._definition = definition
        self._shelf = shelf
        self._areas: Areas | None = None  # while the job takes snapshots
        self._schedule = Schedule()
        self._pace = Pace()
        self._room: Room | None = None  # known at the first snapshot
        self._lack = ""  # why this rank has less room than it needs
        self._overlaps = True
        self._resumed: Area | None = None  # until the training continues
        self._encoding = Encoding(replica)
        self._plan: Plan | None = None
        self._capture: Capture | None = None
        self._transfer = neighbours.Transfer()
        self._cost: float | None = None  # of the running snapshot, unless it maps its memory
        self._step_began = 0.0
        self._has_had_time = True
        self._is_closed = False

    @property
    def is_possible(self) -> bool:
        """It is the same on all ranks, because their launchers have the same flags."""
        membership = self._membership
        is_single = len(membership.layout.replicas) == 1 and not self._definition.invited
        is_granted = _snapshot_memory.grant_for(membership.rank, membership.group.size)
        return is_single and is_granted is not None and membership.was_member

    @property
    def is_due(self) -> bool:
        return self._schedule.is_due

    # The start.

    def begin(self) -> bool:
        """A collective. Returns whether the job has resumed from a snapshot."""
        membership, shelf = self._membership, self._shelf
        if shelf is None:  # only a script that names a folder is prepared to resume at any step
            self._stop("it has no checkpoint folder; pass checkpoint=FOLDER to attach()")
            return False
        grant = _snapshot_memory.grant_for(membership.rank, membership.group.size)
        areas = None
        try:
            areas = Areas(grant, self._identity(shelf)) if grant else None
        except OSError as error:
            self._explain(f"it cannot open the launcher's memory ({error}); use the same user")
        if not all(membership.gather(areas is not None).everyone.values()) or areas is None:
            return False
        self._areas = areas
        choice = recovery.find(membership, areas, shelf.highest_number())
        if choice is None:
            return False
        self._schedule = Schedule(choice)
        self._resumed = areas.own_of(choice.number)
        self._start_transfer(areas, self._resumed, choice.exposed)
        self._load(with_own_state=True)
        if membership.rank == 0:
            fetched = sorted(rank for rank, holder in choice.holders.items() if holder != rank)
            source = f", of which ranks {fetched} got their parts from the next node"
            membership.say(
                f"resumes at step {self._position.step} from a snapshot{source * bool(fetched)}"
            )
        return True

    def _identity(self, shelf: Shelf) -> int:
        """A collective. A script may run several trainings, and start with another one after a
        restart. The optimizer's settings are left out, because a schedule changes them."""
        settings = self._definition.setup[Section.SETTINGS]
        fixed = {name: text for name, text in settings.items() if " of group " not in name}
        folder = str(shelf.folder)
        facts = [next(_jobs), self._membership.layout.replicas, sys.argv[1:], folder, fixed]
        own = zlib.crc32(json.dumps(facts).encode())
        return zlib.crc32(repr(self._membership.gather(own).everyone).encode())

    def _parts(self) -> dict[str, Any]:
        return self._replica.parts(runtime=False) | self.own_parts

    def _load(self, with_own_state: bool) -> None:
        replica, position = self._replica, self._position
        assert self._resumed is not None and self._shelf is not None
        before = dataclasses.replace(position)
        try:
            received = recovery.read(self._resumed, replica, self._parts())
            if with_own_state:
                replica.load_own_state(received.get("own"))
            replica.load(received, self._parts(), "the snapshot")
        except DistError:  # a load_state_dict() of the script may be a collective
            raise
        except Exception as error:
            assert self._areas is not None
            self._areas.keep_only(set())
            raise CheckpointError(
                f"papilio: rank {self._membership.rank} cannot resume from its snapshot "
                f"({type(error).__name__}: {error}). The next restart does without it; if this "
                "recurs, pass snapshots=False to attach()"
            ) from error
        self._definition.adopt_checkpoint(before, is_resized=False)
        if position.pending:
            complete = checkpoint_folder.complete_in(self._shelf.folder)
            is_complete = position.pending in (path.name for path in complete)
            if all(self._membership.gather(is_complete).everyone.values()):
                position.last_good = position.pending
            else:  # the fault has interrupted that save, so it is due again
                position.saved, position.saved_step = None, 0
            position.pending, position.writers = "", []

    def on_prepared(self, has_late_state: bool, is_in_loop: bool) -> None:
        """A collective before the first step. Since ``attach()``, the script may have created more
        state."""
        if self._areas is None:
            return
        if not is_in_loop:
            return self._stop("the training does not begin in job.steps() or job.batches()")
        if (area := self._resumed) and area.label:
            if any(self._membership.gather(has_late_state).everyone.values()):
                self._load(with_own_state=False)
            area.relabel(area.label._replace(tries=area.label.tries + 1))
        self._resumed = None

    def _explain(self, why: str) -> None:
        fallback = "the last checkpoint" if self._shelf else "where the script itself begins"
        self._replica.say_once(
            f"this job takes no snapshots, because {why}. A restart goes back to {fallback}"
        )

    def _stop(self, why: str) -> None:
        """The existing snapshots stay valid."""
        if self._membership.rank == 0:
            self._explain(why)
        self._turn_off()

    def _turn_off(self) -> None:
        self._areas = self._plan = None
        self._encoding.release()
        self._schedule.is_due = False

    # Each step.

    def take(self) -> None:
        """Between two steps, if it is due. It is no collective."""
        assert self._areas is not None
        began = time.perf_counter()
        kept, sends = self._schedule.kept, self._schedule.begin()
        area = None
        try:
            area = self._start_capture(self._areas, kept)
        except Exception as error:  # from a state_dict() of the script, for example
            self._give_up(error)
        if sends:
            self._start_transfer(self._areas, area, range(self._areas.grant.size))
        if self._cost is not None:
            self._cost += time.perf_counter() - began

    def _start_capture(self, areas: Areas, kept: Collection[int]) -> Area | None:
        replica, position = self._replica, self._position
        replica.reshard()
        rest = self._encoding.encode(self._parts(), own=replica.own_state())
        if self._plan is None or self._plan.bulk is not rest.bulk:
            self._plan = Plan(replica, rest.bulk)
        capture = Capture(self._plan, rest)
        if self._room is None:
            self._room = self._examine(areas, capture.size)
        if not self._room or (area := areas.free_own(kept, capture.size)) is None:
            return None
        self._cost = 0.0 if area.is_mapped(capture.size, capture.gpu) else None
        label = Label(
            areas.job,
            areas.grant.rank,
            self._schedule.number,
            position.step,
            position.checkpoints,
            areas.grant.start,
        )
        capture.start(area, label, self._overlaps)
        self._capture = capture
        return area

    def _examine(self, areas: Areas, size: int) -> Room:
        replica = self._replica
        hooks = (state for wrapper in replica.wrappers for _, state in wrapper._comm_hooks)
        if any(map(ddp.values_of, hooks)):
            self._lack = "a communication hook of DDP has a state"
            return Room.NONE
        if obstacle := replica.why_not_resumable():
            self._lack = obstacle
            return Room.NONE
        room, grant = areas.room_for(size), areas.grant
        best = Room.NEIGHBOUR if grant.size > grant.nproc else Room.OWN
        if room < best:
            need = COPIES[Room(room + 1)] * size * grant.nproc / 2**30
            self._lack = f"they need {need:.2g} GiB on this node, or over half of its free memory"
        return room

    def _start_transfer(self, areas: Areas, area: Area | None, senders: Collection[int]) -> None:
        group, grant = self._membership.group, areas.grant
        await_capture = self._capture.thread.join if self._capture else lambda: None

        def send() -> None:
            await_capture()
            to = (grant.rank + grant.nproc) % grant.size
            neighbours.send(group, to, area, lambda: not self._is_closed)

        source = (grant.rank - grant.nproc) % grant.size
        copy = areas.free_copy(self._schedule.copied)
        receive = functools.partial(neighbours.receive, group, source, copy, grant.start)
        actions = [send] * (grant.rank in senders) + [receive] * (source in senders)
        self._transfer = neighbours.Transfer(*actions)

    def _give_up(self, error: Exception) -> None:
        self._room = Room.NONE
        self._lack = f"one has failed ({type(error).__name__}: {error})"

    def wait(self) -> None:
        """Before an update. It is no collective."""
        if (capture := self._capture) is None:
            return
        began = time.perf_counter()
        capture.thread.join()
        self._capture = None
        if (
            not self._encoding.is_steady
        ):  # an optimizer that replaces its tensors needs their memory
            self._plan = None
            self._encoding.release()
        if self._cost is not None:
            self._pace.on_snapshot(self._cost + time.perf_counter() - began)
        if isinstance(capture.error, Changed):
            self._overlaps = False
            self._replica.say_once(
                "the script changes its weights or its optimizer's state outside optimizer.step(), "
                "so the training waits for each snapshot, and the job may take fewer"
            )
        elif capture.error:
            self._give_up(capture.error)

    def row(self) -> Row | None:
        """For the gather before the last update of a step."""
        if (areas := self._areas) is None:
            return None
        now, pace = time.perf_counter(), self._pace
        if self._step_began:
            pace.on_step(now - self._step_began, is_busy=bool(self._schedule.in_transit))
        self._step_began = now
        if not pace.has_time and self._membership.rank == 0 and self._has_had_time:
            self._has_had_time = False
            self._membership.say(
                f"a snapshot holds up the training for {1000 * pace.cost:.0f} ms, so the job takes "
                f"only as many as fit into {SNAPSHOT_SHARE:.0%} of its time"
            )
        is_transferring = self._transfer.is_running  # before the result of that transfer is read
        room = Room.NEIGHBOUR if self._room is None else self._room
        may_send = pace.has_time_to_send and self._room is not None
        numbers = areas.newest_own, areas.newest_copy
        return Row(room, *numbers, is_transferring, pace.has_time, may_send)

    def on_rows(self, rows: Mapping[int, Row]) -> None:
        schedule = self._schedule
        schedule.on_rows(rows.values())
        tightest = min(rows, key=lambda rank: rows[rank].room)
        if self._lack and tightest == self._membership.rank and schedule.room == Room.NONE:
            self._explain(self._lack)
        elif self._lack and tightest == self._membership.rank:
            text = f"the snapshots do not survive the loss of a node, because {self._lack}"
            self._replica.say_once(text)
        if self._areas and schedule.room == Room.NONE and not schedule.in_transit:
            self._areas.release()
            self._turn_off()

    # The end.

    def close(self) -> None:
        """The snapshots stay, because another rank may still fail."""
        self._is_closed = True
        if self._capture:
            self._capture.thread.join(_LAST_WAIT)
        self._transfer.wait(_LAST_WAIT)
        self._capture = None
        self._turn_off()
