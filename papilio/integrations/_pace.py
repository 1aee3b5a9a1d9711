"""Maps the job's progress in the data to the steps that a framework has planned.

A framework derives the length of a schedule from a fixed number of ranks. The job's steps hold more
or fewer samples than the planned ones, so the schedulers advance by the data instead.
"""

import dataclasses
import math
from typing import Any, NamedTuple


class Plan(NamedTuple):
    """How long the framework expects to train."""

    batches: int | None  # of each rank in an epoch; None for a stream without a length
    ranks: int  # among which the framework has divided the data
    epochs: int | None  # None if only ``max_steps`` ends the training
    max_steps: int | None  # with ``epochs`` these are planned steps, and otherwise the job's

    @property
    def follows_data(self) -> bool:
        return self.batches is not None and self.epochs is not None

    def steps_per_epoch(self, accumulate: int) -> int:
        return math.ceil((self.batches or 0) / accumulate)


@dataclasses.dataclass
class Pace:
    """With its ``optimizer``, DiLoCo treats it as a scheduler, and transfers it with the others."""

    optimizer: Any
    steps: int = 0  # planned ones that the finished epochs had
    in_epoch: int = 0  # planned steps that have passed in this epoch
    batches: int = 0  # of all members in this epoch, if a stream is dealt by shard
    # Under DiLoCo, the members only know each other's samples as of the last round.
    first_sample: int = 0  # of this epoch
    known_samples: int = 0
    known_step: int = 0
    rate: float = 0.0  # samples of all members per step of the job

    def state_dict(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if name != "optimizer"}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        vars(self).update(state)

    def on_round(self, samples: int, step: int) -> None:
        if samples > self.known_samples and step > self.known_step:
            self.rate = (samples - self.known_samples) / (step - self.known_step)
            self.known_samples, self.known_step = samples, step

    def samples_at(self, step: int) -> float:
        """Estimates the samples of this epoch on which the members have trained."""
        return self.known_samples + (step - self.known_step) * self.rate - self.first_sample

    def advance_to(self, in_epoch: int) -> int:
        """Returns the number of planned steps that have passed. A schedule cannot go back."""
        passed = max(0, in_epoch - self.in_epoch)
        self.in_epoch += passed
        return passed

    def repeat_epoch(self, samples: int, step: int) -> None:
        """The schedule waits until the new data has reached its place."""
        self.batches = 0
        self.first_sample = self.known_samples = samples
        self.known_step = step

    def begin_epoch(self, samples: int, step: int) -> None:
        self.steps += self.in_epoch
        self.in_epoch = 0
        self.repeat_epoch(samples, step)
