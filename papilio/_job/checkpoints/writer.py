"""What a rank does when its replica is chosen to write a checkpoint."""

import functools
import pathlib
from collections.abc import Callable
from typing import NamedTuple

from papilio._backend.group.grid import Grid
from papilio._job.checkpoints import checkpoint_files, checkpoint_positions, write_rules
from papilio._job.checkpoints.checkpoint_positions import Plan
from papilio._job.checkpoints.draft import Draft
from papilio._job.checkpoints.lineage import Saved
from papilio._job.checkpoints.shelf import Shelf
from papilio._job.checkpoints.staging import Staging
from papilio._job.checkpoints.write import Write
from papilio._job.checkpoints.write_rules import Report, Stage
from papilio._state.records import Position
from papilio._state.replica import Replica

_NOT_FINITE = "the state is not finite: "
_SMALL = 1 << 20  # bytes; such a state is written at once, so that a kill cannot lose it


class Background(NamedTuple):
    """The limits of a write that the training does not wait for."""

    allowance: int  # bytes of further host memory
    stall: float  # seconds without progress


def remedy(failure: str) -> str:
    if failure.startswith(_NOT_FINITE):
        return "check the data, the precision and the learning rate"
    return "free some space or check the folder's permissions"


class Writer:
    def __init__(
        self, replica: Replica, shelf: Shelf, keep: int, ranks: int, say: Callable[[str], None]
    ) -> None:
        self.has_failed = False  # its latest write, in the background
        self._replica = replica
        self._shelf = shelf
        self._keep = keep
        self._ranks = ranks
        self._say = say
        self._staging = Staging()
        self._name = ""  # of the latest checkpoint that it was to write
        self._write: Write | None = None
        self._refusal = ""  # why that write has not begun

    def begin(
        self, path: pathlib.Path, saved: Saved, position: Position, background: Background | None
    ) -> None:
        """A collective of the replica. No earlier write may be running."""
        replica = self._replica
        self._name = path.name
        self._write = None
        self.has_failed = False
        facts = saved._asdict() | {"epoch": position.epoch, "ranks": self._ranks}
        del facts["number"]
        try:
            grid = checkpoint_files.of_several_ranks(replica.grid)
            for damage in filter(None, checkpoint_files.on_all_shards(grid, replica.damage)):
                self._refusal = _NOT_FINITE + damage
                return
            plan = self._plan(grid)
            state = replica.snapshot(replica.parts(runtime=False) | {"position": position})
            draft = Draft(path, state, facts, plan)
            is_staged = background and state.nbytes >= _SMALL and self._stage(draft, background)
        except Exception as error:
            self._refusal = f"{type(error).__name__}: {error}"
            return
        self._write = Write(draft, functools.partial(self._shelf.prune, saved, self._keep))
        if background and is_staged:
            self._write.start(background.stall, functools.partial(self._on_failure, path))
        else:
            self._write.run()

    def _plan(self, grid: Grid | None) -> Plan:
        if grid is None:
            return Plan()
        summarize = functools.partial(checkpoint_positions.summarize, self._replica, grid)
        summaries = checkpoint_files.on_all_shards(grid, summarize)
        return checkpoint_positions.plan(summaries, grid.is_declared, grid.position)

    def _stage(self, draft: Draft, background: Background) -> bool:
        if not (is_staged := self._staging.take(draft.shards, background.allowance)):
            size = sum(shard.values.nbytes for shard in draft.shards)
            self._replica.say_once(
                f"the training waits while this rank writes checkpoints, because a copy of its "
                f"{size / 2**30:.2g} GiB would leave too little host memory; to save in the "
                "background, give the job twice that much more for each rank that writes"
            )
        return is_staged

    def _on_failure(self, path: pathlib.Path, why: str) -> None:
        """The script may end before the members compare their reports."""
        self.has_failed = True
        self._say(f"this rank cannot write {path} ({why}); {remedy(why)}")

    def report(self, name: str) -> Report:
        if name != self._name:
            return write_rules.LOST
        return self._write.report() if self._write else Report(Stage.FAILED, self._refusal)

    def complete(self) -> None:
        """All ranks have written their parts, but a cache has hidden them from each other."""
        if self._write:
            self._write.run()

    def cancel(self, why: str) -> None:
        if self._write:
            self._write.cancel(why)
        self._write = None
        self._refusal = why

    def wait(self) -> None:
        if self._write:
            self._write.wait()

    def release_memory(self) -> None:
        self._staging.release()
