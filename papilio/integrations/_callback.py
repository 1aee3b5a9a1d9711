"""What the callbacks of all frameworks have in common."""

from typing import Any, cast

from papilio._elastic.interface import attach
from papilio._elastic.loops import SyncLoops
from papilio._group.group import Group
from papilio._job.attachment import Attachment
from papilio._state import fsdp

_trainings = 0  # of this process; a restarted rank can only join the training that it is in


class AttachingCallback:
    """``others`` and ``options`` go to ``papilio.attach()``; ``job`` is its result."""

    job: Attachment

    def __init__(self, *others: Any, **options: Any) -> None:
        if refused := options.keys() & {"checkpoint", "save_every", "keep", "hook", "group"}:
            raise ValueError(
                f"papilio: PapilioCallback does not take {', '.join(sorted(refused))}; the "
                "framework owns the loop and the checkpoints"
            )
        self._others = others
        self._options = options

    def _attach(
        self, model: Any, optimizers: list, schedulers: list, progress: Any, step: int
    ) -> None:
        """``progress`` holds the framework's position, which a returning rank takes over."""
        global _trainings
        if fsdp.mesh_of(model, [], None) is not None:
            raise ValueError(
                "papilio: PapilioCallback does not support sharded models, because the framework "
                "needs all ranks to save and evaluate them; use papilio.attach() in your own loop"
            )
        _trainings += 1
        self._place = f"training run {_trainings} of the script"
        if previous := Group.of().find(Attachment):
            previous.close()
        self.job = attach(model, optimizers, *schedulers, *self._others, **self._options)
        self._loops = cast(SyncLoops, self.job._loops)
        self._loops.external = True
        self.job._job.replica.runtime["framework"] = progress
        if self.job.joined:
            self.job.step = step

    def _has_moved(self) -> bool:
        return self._loops.before_batch(self._place)

    def _finish(self) -> None:
        self._loops.finish_external(self._place)
