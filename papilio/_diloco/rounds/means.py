"""The mean of a round in the bytes of its codec, from which any member can repeat the outer step.

A validator applies what these bytes decode to, so it has the same bits as those who download them.
A mean that has passed through the codec in the all-reduce loses nothing by that.
"""

import pathlib
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from papilio._diloco.model.coding import Encoder
from papilio._diloco.model.kept_parts import KeptParts
from papilio._diloco.model.weights import OuterWeights
from papilio._diloco.records import Step
from papilio._reports import Chunk


class Mean(NamedTuple):
    chunks: list[Chunk]
    factors: list[tuple[int, float]]
    step: Step
    parts: Sequence[bytes] = ()

    @property
    def head(self) -> tuple:
        """All but the parts, for JSON."""
        return self[:3]

    @classmethod
    def from_head(cls, head: Any, parts: Sequence[bytes] = ()) -> "Mean":
        chunks, factors, step = head
        return cls([Chunk(*chunk) for chunk in chunks], factors, Step(*step), parts)


class Means:
    """The thread that has the buffer calls it."""

    def __init__(self, weights: OuterWeights, codec: str, folder: pathlib.Path | None) -> None:
        self.coding = weights.coding(codec)
        self._weights = weights
        self._folder = folder
        self._encoder = Encoder(self.coding, feeds_back=codec == "int2")

    def encode_and_apply(
        self,
        chunks: list[Chunk],
        factors: Mapping[int, float],
        step: Step,
        alone: bool,
        keeps: bool,
    ) -> Mean | None:
        """The buffer holds the average, which has skipped the codec if this member is ``alone``.

        Returns the mean if it ``keeps`` that.
        """
        coding = self.coding
        count = len(coding.places)
        parts = KeptParts(count, coding.stride, coding.nbytes, self._folder) if keeps else None

        def recode(index: int, values: np.ndarray) -> None:
            place = coding.places[index]
            part = self._encoder.encode(place, values) if alone else coding.encode(values)
            coding.format.decode(part, values)
            if parts is not None:
                parts[index] = part

        self._weights.step(step, chunks, factors, coding, recode)
        return None if parts is None else Mean(chunks, list(factors.items()), step, parts)

    def apply(self, mean: Mean) -> None:
        """Raises ValueError, before it changes anything, if a part has a wrong size."""
        coding = self.coding
        if list(map(len, mean.parts)) != list(map(coding.part_bytes, range(len(coding.places)))):
            raise ValueError("papilio: the mean of a round has a wrong size")

        def decode(index: int, values: np.ndarray) -> None:
            coding.format.decode(mean.parts[index], values)

        self._weights.step(mean.step, mean.chunks, dict(mean.factors), coding, decode)
