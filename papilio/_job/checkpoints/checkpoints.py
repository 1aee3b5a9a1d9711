"""Which validators write a checkpoint. Hosts need no shared file system."""

import dataclasses
import pathlib
from typing import NamedTuple

from papilio import _proc
from papilio._errors import CheckpointError
from papilio._job.checkpoints import checkpoint_folder, write_rules
from papilio._job.checkpoints.lineage import Saved
from papilio._job.checkpoints.own_states import OwnStates
from papilio._job.checkpoints.shelf import Shelf
from papilio._job.checkpoints.write_rules import Report, Stage
from papilio._job.checkpoints.writer import Background, Writer, remedy
from papilio._job.definition.definition import Definition
from papilio._membership.membership import Membership
from papilio._state.records import SAVE_NOW, Position
from papilio._state.replica import Replica

_MEMORY_SHARE = 0.5  # of what a host has left, for the copies of all its writers
_LOST = "it has left the job"


class _Candidate(NamedTuple):
    waits: bool  # for the complete checkpoint
    has_failed: bool
    host: int


def share_outcomes(membership: Membership, outcome: str) -> dict[int, str]:
    texts = membership.group.gather_bytes(outcome.encode(errors="replace"))
    return {rank: text.decode() for rank, text in texts.validators.items()}


class Checkpoints:
    def __init__(
        self,
        membership: Membership,
        replica: Replica,
        definition: Definition,
        shelf: Shelf,
        own_states: OwnStates,
        keep: int,
    ) -> None:
        self._membership = membership
        self._replica = replica
        self._position = replica.position
        self._definition = definition
        self._shelf = shelf
        self._own_states = own_states
        self._writer = Writer(replica, shelf, keep, membership.group.size, membership.say)
        self._first = membership.layout.replica_of[membership.rank][0]

    @property
    def outdated(self) -> bool:
        """Whether no complete checkpoint is known to have the current state."""
        position = self._position
        return bool(position.pending) or position.saved != [position.step, position.epoch]

    def close(self) -> None:
        """Finishes this rank's write, unless that no longer advances. It is no collective."""
        self._writer.wait()
        self._writer.release_memory()

    def save(self, resume_at: Position, stall: float | None = None) -> pathlib.Path | None:
        """A collective. The lowest replica of each folder writes, or the next one if it fails.

        If all validators pass ``stall``, the write may continue in the background until it has not
        advanced for that many seconds. ``review()`` then finds out how it has ended.
        """
        membership, position = self._membership, self._position
        self.review(waits=True)
        unused = 0 if stall is None else _proc.unused_memory()  # before writers take theirs
        waits = stall is None or position.saved_step == SAVE_NOW
        own = _Candidate(waits, self._writer.has_failed, checkpoint_folder.host_id())
        candidates = membership.group.gather(own).validators
        waits |= any(candidate.waits for candidate in candidates.values())
        saved, ranks = self._position_to_save(resume_at)
        troubled = membership.layout.expand({r for r, row in candidates.items() if row.has_failed})
        queues = self._queues(sorted(ranks, key=troubled.__contains__))
        neighbours = {rank for rank, row in candidates.items() if row.host == own.host}
        failures: dict[int, str] = {}
        paths = []
        while queues and membership.joined:
            position.checkpoints += 1  # a writer may die right after its rename
            path = self._shelf.folder / f"{position.checkpoints:06d}-step-{position.step}"
            writers = [queue.pop(0) for queue in queues]
            sharing = max(1, len(neighbours & membership.layout.expand(set(writers))))
            background = None
            if stall is not None and not (waits or position.pending):
                background = Background(int(unused * _MEMORY_SHARE / sharing), stall)
            if self._first in writers:
                self._writer.begin(path, self._describe(), saved, background)
            elif background:
                self._writer.release_memory()
            running, complete = self._ask(path.name, writers, failures)
            if running:
                position.pending = path.name
                position.writers = running + complete
                position.reviewed_step = position.step
            paths += [path] * bool(complete)
            pairs = zip(queues, writers, strict=True)
            queues = [queue for queue, rank in pairs if queue and rank not in running + complete]
        if not membership.joined:
            return None
        if not (paths or position.pending):
            raise self._failure(failures)
        if why := failures.get(membership.rank):
            membership.say(
                f"this rank cannot write the checkpoint of step {position.step} to "
                f"{self._shelf.folder} ({why}), so only other ranks have it; {remedy(why)}"
            )
        position.saved = saved.saved
        # Also a writer that is lost may complete its checkpoint, which this job then continues.
        position.lineage = position.lineage | {position.run: position.checkpoints}
        if not paths:
            return None
        position.last_good = paths[0].name
        return next((path for path in paths if path.exists()), paths[0])

    def review(self, waits: bool) -> pathlib.Path | None:
        """A collective while a checkpoint is pending. Returns it if it has become complete.

        If no writer has completed it, a blocking save becomes due.
        """
        membership, position = self._membership, self._position
        if waits:
            self._writer.wait()
        if not (position.pending and membership.joined):
            return None
        name = position.pending
        failures: dict[int, str] = {}
        position.reviewed_step = position.step
        running, complete = self._ask(name, position.writers, failures)
        if not membership.joined:
            return None
        if complete:
            position.last_good = name
        if running:
            return None
        position.pending = ""
        position.writers = []
        if position.last_good == name:
            return self._shelf.folder / name
        position.saved = None
        position.saved_step = SAVE_NOW
        rank, why = next(iter(failures.items()))
        membership.say(
            f"rank {rank} has not confirmed the checkpoint {name} ({why}), so the job saves again"
        )
        return None

    def _reports(self, name: str, writers: list[int]) -> dict[int, tuple[int, Report]]:
        """A collective. Returns the decisive report of each of these replicas."""
        membership = self._membership
        own = self._writer.report(name)
        stages = membership.group.gather(int(own.stage)).validators
        reports = {rank: Report(Stage(stage)) for rank, stage in stages.items()}
        if Stage.FAILED in stages.values():
            for rank, why in share_outcomes(membership, own.why).items():
                reports[rank] = reports[rank]._replace(why=why)
        replicas = membership.layout.replica_of
        return {first: write_rules.decisive(reports, replicas[first]) for first in writers}

    def _ask(
        self, name: str, writers: list[int], failures: dict[int, str]
    ) -> tuple[list[int], list[int]]:
        """A collective. Returns the replicas that still write, and those that have completed the
        checkpoint. The others are added to ``failures``."""
        reports = self._reports(name, writers)
        if unclaimed := [r for r, (_, report) in reports.items() if report.stage == Stage.WRITTEN]:
            if self._membership.rank in unclaimed:
                self._writer.complete()
            reports |= self._reports(name, unclaimed)
        running = []
        complete = []
        for first, (rank, report) in reports.items():
            if report.stage == Stage.RUNNING:
                running.append(first)
            elif report.stage == Stage.COMPLETE:
                complete.append(first)
            else:
                failures[rank] = report.why or _LOST
                if first == self._first and self._membership.joined:
                    self._writer.cancel(failures[rank])
        return running, complete

    def _describe(self) -> Saved:
        position = self._position
        number = position.checkpoints
        lineage = position.lineage | {position.run: number}
        digest = self._definition.digest
        return Saved(number, position.step, position.job, position.run, lineage, digest)

    def _position_to_save(self, resume_at: Position) -> tuple[Position, list[int]]:
        """A collective. Also returns the first ranks of the replicas that can write."""
        membership, position = self._membership, self._position
        self._replica.reshard()
        table = membership.group.gather_to_validators(self._replica.own_state())
        states = table.validators | table.everyone  # a resume learns from the first one
        present = {rank: state for rank, state in states.items() if state is not None}
        own_states = self._own_states.collect(present)
        position.saved_step = position.step
        saved = dataclasses.replace(resume_at, own_states=own_states, saved_step=position.step)
        saved.saved = [saved.step, saved.epoch]
        saved.pending = ""
        saved.writers = []
        return saved, list(membership.layout.by_replica(table.validators) or table.validators)

    def _queues(self, writers: list[int]) -> list[list[int]]:
        """The writers of each folder. A cluster needs only one copy."""
        membership, position, shelf = self._membership, self._position, self._shelf
        if not membership.links:
            return [writers]
        with shelf.claimed(position.run, membership.rank):
            # A member that joined late may have higher numbers from an earlier run.
            numbers = membership.group.gather(max(position.checkpoints, shelf.highest_number()))
            position.checkpoints = max(numbers.validators.values())
            if not self._definition.invited:
                return [writers]
            sharing = (rank for rank in writers if shelf.is_claimed(position.run, rank))
            lowest = membership.group.gather(next(sharing, membership.rank)).validators
        return [[r for r in writers if lowest.get(r) == one] for one in set(lowest.values())]

    def _failure(self, failures: dict[int, str]) -> CheckpointError:
        failures = {rank: why for rank, why in failures.items() if why != _LOST}
        rank, why = next(iter(failures.items()), (self._first, "its replica has lost a rank"))
        error = CheckpointError(
            f"papilio: no member could write the checkpoint of step {self._position.step} to "
            f"{self._shelf.folder} (rank {rank}: {why}). Earlier checkpoints are intact; "
            f"{remedy(why)}"
        )
        error.ranks = tuple(failures)
        return error
