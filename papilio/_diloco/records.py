"""The plain values of DiLoCo."""

import dataclasses
import enum
from typing import Any, NamedTuple

from papilio._state.records import Record


class Momentum(enum.Enum):
    """What the outer step keeps besides the weights. The value is its key in the state."""

    NONE = ""
    NESTEROV = "momentum"
    LOOK_AHEAD = "ahead"


class Step(NamedTuple):
    """The coefficients of one outer step; see csrc/engine/kernels/outer_step.hpp."""

    rate: float
    momentum: float


@dataclasses.dataclass(frozen=True)
class Rule:
    """The arguments that must be equal on all members."""

    every: int  # the least, if the length of a round adapts to the links
    codec: str
    outer_lr: float | None = None  # None selects the step that follows the size of the pool
    outer_momentum: float = 0.0
    orthogonalize: bool = False
    adapts: bool = False

    @property
    def momentum(self) -> Momentum:
        if self.outer_lr is None:
            return Momentum.LOOK_AHEAD
        return Momentum.NESTEROV if self.outer_momentum else Momentum.NONE

    @property
    def mean_codec(self) -> str:
        """Of the validators' average. A sparse one would lose more, the more members there are."""
        return "int2" if self.codec == "sparse" else self.codec

    def upload_codec(self, audited: bool) -> str:
        """A replay cannot know the error feedback on which int2 depends."""
        return "int4" if audited and self.codec == "int2" else self.codec

    def describe(self) -> dict[str, Any]:
        fixed = f"outer_lr={self.outer_lr}, outer_momentum={self.outer_momentum}"
        return {
            "every": "auto" if self.adapts else self.every,
            "codec": self.codec,
            "the outer step": "the default" if self.outer_lr is None else fixed,
            "orthogonalize": self.orthogonalize,
        }


@dataclasses.dataclass
class Totals(Record):
    rounds: int = 0
    samples: int = 0
    longest: int = 0  # the most steps that a member had in the last round
    unit: int = 1  # the items of one step, of the lowest validator when the loop began
    batch: int = 0  # with audits, the smallest batch size of a validator when the loop began
    work: dict[int, float] = dataclasses.field(default_factory=dict)  # recent steps, by rank
    full_round: int = 0  # the steps of a round that was not cut short
    wishes: list[int] = dataclasses.field(default_factory=list)  # recent lengths that links carry
    longest_every: int = 0
    schedule: bytes = b""  # of the fastest member, at the step of the job's position


@dataclasses.dataclass
class Round:
    """One average of ``DiLoCo``.

    Attributes:
        number: counts the job's rounds from 1.
        step: the step of the fastest member when the round began. Miners do not advance it.
        members: the ranks that were in the job. A miner without a slot has a number from 1000
            on. Miners see the others without a slot as one, under -1.
        samples: the samples of each rank that counted.
        skipped: for each other member, why it did not count.
        bytes_sent: by this process since the previous round, including any DDP traffic.
        seconds: since the previous round.
        transfer_seconds: the duration of the all-reduce.
        update_norm: the norm of the members' mean progress.
        digest: a checksum of the new outer weights, equal on all members.
        noise_share: the share of noise in the means of the last 20 rounds, from 0 to 1. Twice the
            members train roughly ``1 / (1 - noise_share / 2)`` times as fast. It is None in a
            validator's first 20 rounds, and if one host did nearly all the work in most rounds.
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
    noise_share: float | None = None

    def __str__(self) -> str:
        return (
            f"round {self.number}, step {self.step}: {sum(self.samples.values())} samples from "
            f"{len(self.samples)} of {len(self.members)} members in {self.seconds:.1f} s, "
            f"{self.bytes_sent / 1e6:.2f} MB sent in {self.transfer_seconds:.2f} s"
        )
