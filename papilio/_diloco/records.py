"""The plain values of DiLoCo."""

import dataclasses

from papilio._state.records import Record


@dataclasses.dataclass(frozen=True)
class Rule:
    """The arguments that must be equal on all members."""

    every: int
    codec: str
    outer_lr: float
    outer_momentum: float


@dataclasses.dataclass
class Totals(Record):
    rounds: int = 0
    samples: int = 0
    longest: int = 0  # the most steps that a member had in the last round
    most_samples: int = 1  # that a validator has had in any round
    most_steps: int = 1  # the same
    unit: int = 1  # the items of one step, of the lowest validator when the loop began
    work: dict[int, float] = dataclasses.field(default_factory=dict)  # recent steps, by rank
    schedule: bytes = b""  # of the fastest member, at the step of the job's position


@dataclasses.dataclass
class Round:
    """One average of ``DiLoCo``.

    Attributes:
        number: counts the job's rounds from 1.
        step: the step of the fastest member when the round began.
        members: the ranks that were in the job.
        samples: the samples of each rank that counted.
        skipped: for each other member, why it did not count.
        bytes_sent: by this process since the previous round, including any DDP traffic.
        seconds: since the previous round.
        transfer_seconds: the duration of the all-reduce.
        update_norm: the norm of the members' mean progress.
        digest: a checksum of the new outer weights, equal on all members.
    """

    number: int
    step: int
    members: list[int]
    samples: dict[int, int]
    skipped: dict[int, str]
    bytes_sent: int
    seconds: float
    transfer_seconds: float
    update_norm: float
    digest: int

    def __str__(self) -> str:
        return (
            f"round {self.number}, step {self.step}: {sum(self.samples.values())} samples from "
            f"{len(self.samples)} of {len(self.members)} members in {self.seconds:.1f} s, "
            f"{self.bytes_sent / 1e6:.2f} MB sent in {self.transfer_seconds:.2f} s"
        )
