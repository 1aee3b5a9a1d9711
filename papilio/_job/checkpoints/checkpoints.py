"""Which validators write a checkpoint. Hosts need no shared file system."""

import dataclasses
import functools
import pathlib

from papilio._backend.group.grid import Grid
from papilio._errors import CheckpointError
from papilio._job.checkpoints import checkpoint_files, checkpoint_positions
from papilio._job.checkpoints.checkpoint_positions import Plan
from papilio._job.checkpoints.lineage import Saved
from papilio._job.checkpoints.own_states import OwnStates
from papilio._job.checkpoints.shelf import Shelf
from papilio._job.definition.definition import Definition
from papilio._membership.membership import Membership
from papilio._state.records import Position
from papilio._state.replica import Replica

_NOT_FINITE = "the state is not finite: "


def share_outcomes(membership: Membership, outcome: str) -> dict[int, str]:
    texts = membership.group.gather_bytes(outcome.encode(errors="replace"))
    return {rank: text.decode() for rank, text in texts.validators.items()}


def _remedy(failure: str) -> str:
    if failure.startswith(_NOT_FINITE):
        return "check the data, the precision and the learning rate"
    return "free some space or check the folder's permissions"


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
        self._keep = keep
        self._first = membership.layout.replica_of[membership.rank][0]

    @property
    def outdated(self) -> bool:
        return self._position.saved != [self._position.step, self._position.epoch]

    def save(self, resume_at: Position) -> pathlib.Path | None:
        """A collective. The lowest replica of each folder writes, or the next one if it fails."""
        membership, position = self._membership, self._position
        self._replica.reshard()
        table = membership.group.gather_to_validators(self._replica.own_state())
        states = table.validators | table.everyone  # a resume learns from the first one
        present = {rank: state for rank, state in states.items() if state is not None}
        own_states = self._own_states.collect(present)
        position.saved_step = position.step
        saved = dataclasses.replace(resume_at, own_states=own_states, saved_step=position.step)
        saved.saved = [saved.step, saved.epoch]
        queues = self._queues(
            list(membership.layout.by_replica(table.validators) or table.validators)
        )
        failures: dict[int, str] = {}
        paths = []
        while queues and membership.joined:
            position.checkpoints += 1  # a writer may die right after its rename
            path = self._shelf.folder / f"{position.checkpoints:06d}-step-{position.step}"
            writers = [queue.pop(0) for queue in queues]
            own = self._write(path, saved) if self._first in writers else ""
            outcomes = share_outcomes(membership, own)
            failures |= {rank: outcomes[rank] for rank in writers if outcomes.get(rank)}
            done = [outcomes.get(rank) == "" for rank in writers]
            paths += [path] * any(done)
            queues = [queue for queue, one in zip(queues, done, strict=True) if queue and not one]
        if not membership.joined:
            return None
        if not paths:
            raise self._failure(failures)
        if why := failures.get(membership.rank):
            membership.say(
                f"this rank cannot write the checkpoint of step {position.step} to "
                f"{self._shelf.folder} ({why}), so only other ranks have it; {_remedy(why)}"
            )
        position.saved = saved.saved
        position.last_good = paths[0].name
        position.lineage = position.lineage | {position.run: position.checkpoints}
        return next((path for path in paths if path.exists()), paths[0])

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
        rank, why = next(iter(failures.items()), (self._first, "its replica has lost a rank"))
        error = CheckpointError(
            f"papilio: no member could write the checkpoint of step {self._position.step} to "
            f"{self._shelf.folder} (rank {rank}: {why}). Earlier checkpoints are intact; "
            f"{_remedy(why)}"
        )
        error.ranks = tuple(failures)
        return error

    def _write(self, path: pathlib.Path, position: Position) -> str:
        job, run, number = self._position.job, self._position.run, self._position.checkpoints
        lineage = self._position.lineage | {run: number}
        saved = Saved(number, position.step, job, run, lineage, self._definition.digest)
        facts = saved._asdict() | {"epoch": position.epoch, "ranks": self._membership.group.size}
        del facts["number"]
        try:
            grid = checkpoint_files.of_several_ranks(self._replica.grid)
            for damage in filter(None, checkpoint_files.on_all_shards(grid, self._replica.damage)):
                return _NOT_FINITE + damage
            plan = self._plan(grid)
            state = self._replica.snapshot(
                self._replica.parts(runtime=False) | {"position": position}
            )
            checkpoint_files.write(path, state, facts, plan)
        except Exception as error:
            return f"{type(error).__name__}: {error}"
        if self._first == self._membership.rank:
            self._shelf.prune(saved, self._keep)
        return ""

    def _plan(self, grid: Grid | None) -> Plan:
        """A collective of the replica."""
        if grid is None:
            return Plan()
        summarize = functools.partial(
            checkpoint_positions.summarize, self._replica, grid.is_declared
        )
        summaries = checkpoint_files.on_all_shards(grid, summarize)
        return checkpoint_positions.plan(summaries, grid.is_declared)

    def close(self) -> None:
        """Returns when this rank writes no checkpoint any more. It is no collective."""
