"""When a checkpoint is written."""

import pathlib
from collections.abc import Callable

from papilio._errors import CheckpointError
from papilio._job.job import Job
from papilio._state.records import Position


class Saver:
    def __init__(self, job: Job, equalize: Callable[[], None]) -> None:
        self.postpones: Callable[[], bool] = lambda: False  # the same on all members
        self._job = job
        self._equalize = equalize
        self._saved: tuple | None = None  # what an early save has seen

    @property
    def due(self) -> bool:
        position, every = self._job.position, self._job.settings.save_every
        if not every or not self._job.membership.joined or self.postpones():
            return False
        return position.step // every > position.saved_step // every

    def save(self, position: Position, early: bool = False) -> pathlib.Path | None:
        """``early``: the iteration that ``position`` counts as finished is still running."""
        if self._job.checkpoints is None:
            raise ValueError("papilio: job.save() needs attach(..., checkpoint=FOLDER)")
        self._equalize()
        try:
            path = self.write(position)
        finally:
            self._job.on_pause()
        self._saved = self._fingerprint() if early and path else None
        return path

    def write(self, position: Position) -> pathlib.Path | None:
        """The replicas must be equal."""
        job = self._job
        with job.replica.saving(writes=job.group.rank not in job.group.miners()):
            return job.checkpoints.save(position) if job.checkpoints else None

    def save_or_log(self) -> None:
        try:
            self.save(self._job.position)
        except CheckpointError as error:
            self._job.membership.say(f"{str(error).removeprefix('papilio: ')}. Training continues")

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
