"""When a checkpoint is written."""

import pathlib
from collections.abc import Callable

from papilio._errors import CheckpointError
from papilio._job.checkpoints.checkpoints import Checkpoints
from papilio._job.job import Job
from papilio._state import finite
from papilio._state.records import Position

# Of busy_timeout. A rank gives up a write that hangs before the others give up that rank.
_STALL = 0.8
_MOST_FAILURES = 3  # saves in a row


class Saver:
    def __init__(self, job: Job, equalize: Callable[[], None]) -> None:
        self.postpones: Callable[[], bool] = lambda: False  # the same on all members
        self.stop: tuple[str, ...] = ()  # why the job ends after its next save, and the remedy
        self._job = job
        self._equalize = equalize
        self._saved: tuple | None = None  # what an early save has seen
        self._failures = ("", 0)  # the last good checkpoint, and the failed saves since

    @property
    def due(self) -> bool:
        position, every = self._job.position, self._job.settings.save_every
        if not every or not self._job.membership.joined or self.postpones():
            return False
        return position.step // every > position.saved_step // every

    def save(
        self, position: Position, early: bool = False, waits: bool = True
    ) -> pathlib.Path | None:
        """``early``: the iteration that ``position`` counts as finished is still running.

        Unless a validator ``waits``, the write may continue in the background.
        """
        if (checkpoints := self._job.checkpoints) is None:
            raise ValueError("papilio: job.save() needs attach(..., checkpoint=FOLDER)")
        with self._job.goodput.spending("saving"):
            self._equalize()
            try:
                path = self._write(checkpoints, position, waits)
            finally:
                self._job.on_pause()
            self._saved = self._fingerprint() if early and path else None
        return path

    def write(self, position: Position) -> pathlib.Path | None:
        """Returns when that position has a complete checkpoint. The replicas must be equal."""
        if (checkpoints := self._job.checkpoints) is None:
            return None
        with self._job.goodput.spending("saving"):
            path = checkpoints.review(waits=True)
            if path and self._job.position.saved == [position.step, position.epoch]:
                return path
            return self._write(checkpoints, position, waits=True)

    def _write(
        self, checkpoints: Checkpoints, position: Position, waits: bool
    ) -> pathlib.Path | None:
        job = self._job
        with job.replica.saving(writes=job.group.rank not in job.group.miners()):
            limit = None if waits or self.stop else _STALL * job.hangs.limit
            if (path := checkpoints.save(position, limit)) and self.stop:
                raise finite.stopped(job.group.rank, job.position, *self.stop)
        return path

    def save_or_log(self, waits: bool = True) -> None:
        try:
            self.save(self._job.position, waits=waits)
        except CheckpointError as error:
            self.on_failure(error)

    def on_failure(self, error: CheckpointError) -> None:
        """A collective after a save that the script has not asked for. Raises the error if saves
        keep failing, because a job without checkpoints could lose all of its work."""
        last_good = self._job.position.last_good
        own = 1 + (self._failures[1] if self._failures[0] == last_good else 0)
        count = max([own, *self._job.group.gather(own).validators.values()])  # a newcomer has 1
        self._failures = (last_good, count)
        if count >= _MOST_FAILURES:
            error.args = (f"{error}. The job stops, because {count} saves in a row have failed",)
            raise error
        self._job.membership.say(f"{str(error).removeprefix('papilio: ')}. Training continues")

    def review(self) -> None:
        """A collective, once per step, while a checkpoint is being written in the background."""
        job = self._job
        position = job.position
        if job.checkpoints and position.pending and position.reviewed_step != position.step:
            job.checkpoints.review(waits=False)

    def _fingerprint(self) -> tuple:
        replica = self._job.replica
        return replica.hyperparameters(), replica.snapshot(replica.things).digest()

    def amend(self) -> None:
        """Saves again if the iteration has stepped a scheduler, for example, after its save."""
        saved, self._saved = self._saved, None
        if saved is None:
            return
        if any(self._job.group.gather(saved != self._fingerprint()).validators.values()):
            self.save_or_log()
