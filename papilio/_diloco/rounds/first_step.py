"""Refuses a script whose first step shows that no audit could confirm an honest miner's work."""

import torch

from papilio._diloco.model.randomness import Draws, DrawWatch
from papilio._diloco.model.replica import OuterReplica
from papilio._job.job import Job

RANDOM_NUMBERS = (
    "Draw masks and noise on the CPU from the global generators of torch or NumPy, and use "
    "nn.Dropout for dropout"
)


class FirstStep:
    """Watches the first step of this process in ``job.batches()``, if the job audits miners."""

    def __init__(self, job: Job, replica: OuterReplica) -> None:
        self.is_pending = bool(job.settings.audit and job.definition.invited)
        self.draws = Draws()
        self._job = job
        self._replica = replica
        self._watch: DrawWatch | None = None

    @property
    def omits_dropout(self) -> bool:
        """Dropout would hide any other random numbers of a validator's GPU."""
        return self.is_pending and self._device.type == "cuda"

    @property
    def _device(self) -> torch.device:
        """The parameters of other stages are placeholders."""
        weights = self._replica.weights
        return next((parameter.device for parameter in weights.own.held()), weights.buffer.device)

    def before_batch(self) -> None:
        if self.is_pending:
            self._watch = DrawWatch(self._device)

    def before_update(self) -> None:
        if self._watch:
            self.draws = self._watch.draws()
            self._watch = None

    def end(self, accumulate: int, has_updated: bool) -> None:
        """The script has had all batches of the step. Raises ValueError."""
        self.is_pending = False
        self._watch = None
        replica = self._replica
        start = f"papilio: rank {self._job.membership.rank} cannot train with audits, because"
        keeps_gradients = any(one.grad is not None for one in replica.weights.parameters)
        if not has_updated and (keeps_gradients or replica.is_sharded):
            raise ValueError(
                f"{start} the script has made no optimizer step after {accumulate} "
                f"batch{'es' * (accumulate > 1)}. If it accumulates the gradients of N batches, "
                "loop over job.batches(loader, accumulate=N)"
            )
        if self.draws.on_device:
            raise ValueError(
                f"{start} the script draws random numbers on the GPU, which other machines cannot "
                f"repeat. {RANDOM_NUMBERS}"
            )
