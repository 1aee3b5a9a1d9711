"""Adds the miners' updates to a validator's own, and limits how far each can move the sum."""

import math
import statistics
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

import numpy as np

from papilio._miners.transport.pieces import Coding, norm_of
from papilio._miners.validator.uploads import Content

_OLD = 10  # rounds, after which any progress of a validator replaces the reference
_TIGHTEST = 0.25  # of the reference, even if most miners send tiny updates


class Term(NamedTuple):
    content: Content
    weight: float
    steps: int


class Reference(NamedTuple):
    """Describes the progress of a validator in one round."""

    round: int
    steps: int
    norm: float
    largest: list[float]  # element of each tensor
    step_size: float  # its mean samples per step, and per batch
    batch_size: float

    def growth(self, steps: int, every: int) -> float:
        """Progress grows at most with the steps, and at least with their root."""
        ratio = min(steps, max(every, self.steps)) / self.steps
        return max(ratio, math.sqrt(ratio))


def choose(references: Iterable[Reference], every: int) -> Reference | None:
    """Prefers the newest one, unless that has covered much less of a round."""
    newest_first = sorted(references, reverse=True)
    recent = [found for found in newest_first if found.round >= newest_first[0].round - _OLD]
    longest = min(every, max((found.steps for found in recent), default=0))
    return next((found for found in recent if 2 * found.steps >= longest), None)


def tightened(
    reference: Reference, sizes: Collection[tuple[int, float]], every: int, round: int
) -> Reference:
    """A validator that is slow or busy with replays has only short or old progress, which allows
    too much. The median miner then limits it. ``sizes`` has each invitation's steps and norm."""
    if len(sizes) < 3 or (reference.round == round and 2 * reference.steps >= every):
        return reference
    full = max(every, reference.steps)
    median = statistics.median_high(norm * max(1, full / steps) for steps, norm in sizes)
    factor = min(max(median / reference.norm / reference.growth(full, every), _TIGHTEST), 1)
    largest = [factor * size for size in reference.largest]
    return reference._replace(norm=factor * reference.norm, largest=largest)


class Summation:
    def __init__(self, coding: Coding, sizes: Sequence[int]) -> None:
        """``sizes`` has the elements of each tensor."""
        self._coding = coding
        self._borders = np.cumsum([0, *sizes])

    def measure(self, values: np.ndarray, trained: Sequence[bool]) -> tuple[float, list[float]]:
        """Returns the norm, and the largest element of each tensor. A trained tensor that this
        data has not reached, such as a rare expert, gets the median of the others."""
        tensors = np.split(values, self._borders[1:-1])
        largest = [float(max(part.max(initial=0), -part.min(initial=0))) for part in tensors]
        usual = statistics.median([size for size in largest if size] or [0.0])
        norm = math.hypot(*(norm_of(values[place]) for place in self._coding.places))
        return norm, [size or usual * moves for size, moves in zip(largest, trained, strict=True)]

    def product(self, values: np.ndarray, content: Content) -> float:
        """Returns their inner product. Raises OSError."""
        if (stored := content.stored) is None:
            return 0.0
        pairs = ((values[place], stored.read(at)) for at, place in enumerate(self._coding.places))
        with np.errstate(all="ignore"):
            return sum(float(np.einsum("i,i", *pair)) for pair in pairs)

    def add(self, values: np.ndarray, term: Term, reference: Reference | None, every: int) -> None:
        """Without a reference, nothing is clipped. Raises OSError."""
        stored = term.content.stored
        if stored is None or not term.content.norm:
            return
        for index, place in enumerate(self._coding.places):
            piece = stored.read(index)
            if reference:
                growth = reference.growth(term.steps, every)
                piece *= min(1, growth * reference.norm / term.content.norm)
                counts = np.diff(self._borders.clip(place.start, place.stop))
                limits = (growth * np.array(reference.largest, piece.dtype)).repeat(counts)
                piece.clip(-limits, limits, out=piece)
            values[place] += term.weight * piece
