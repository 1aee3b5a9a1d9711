"""Adds the miners' updates to a validator's own, and limits how far each can move the sum."""

import math
import statistics
from typing import NamedTuple

import numpy as np

from papilio._miners.pieces import Coding, norm_of
from papilio._miners.uploads import Content

_MARGIN = 2.0
_SMALLER_STEPS = 4  # an update counts with at most so many times the steps that its samples fill
_OLD = 10  # rounds, after which any progress of the validator replaces its reference
_DEVIATIONS = 4.0  # of the cosine of a random direction
_DOUBTFUL = 0.25  # of the median cosine


class Term(NamedTuple):
    content: Content
    weight: float
    steps: int


class _Reference(NamedTuple):
    norms: list[float]  # of the pieces
    steps: int
    samples: int
    round: int


class Summation:
    def __init__(self, coding: Coding, clips: bool) -> None:
        self._coding, self._clips = coding, clips
        self._reference: _Reference | None = None
        self._peak: _Reference | None = None  # it has one norm, that of the whole progress

    def on_peak(self, norm: float, steps: int, samples: int) -> None:
        """Takes the largest progress of any validator, or a norm of 0 if there has been none.

        It limits the updates until this validator's own progress has counted. That may never
        happen, for example with a weight of 0, and its miners' work must count nevertheless.
        """
        if self._clips:
            self._peak = _Reference([norm], steps, samples, round=0)

    @property
    def lacks_reference(self) -> bool:
        """Whether clipping would reduce every update to zero."""
        return not self._reference and self._peak is not None and not self._peak.norms[0]

    def on_own_progress(self, values: np.ndarray, steps: int, samples: int, round: int) -> None:
        known = self._reference
        if self._clips and (not known or 2 * steps >= known.steps or round - known.round > _OLD):
            norms = [norm_of(values[place]) for place in self._coding.places]
            usual = math.hypot(*norms) / math.sqrt(len(norms))  # rare rows have no progress here
            if usual:
                self._reference = _Reference([max(n, usual) for n in norms], steps, samples, round)

    def _growth(self, term: Term, reference: _Reference) -> float:
        """Progress grows at most with the steps, and at least with their root."""
        most = _SMALLER_STEPS * term.weight / max(reference.samples, 1)
        ratio = min(term.steps / reference.steps, most)
        return _MARGIN * max(ratio, math.sqrt(ratio))

    def _scale_to_peak(self, term: Term) -> float:
        """The factor that clips an update as a whole."""
        if self._peak is None or not term.content.norm:
            return 1.0
        limit = self._growth(term, self._peak) * self._peak.norms[0]
        return min(1.0, limit / term.content.norm)

    def add(self, values: np.ndarray, terms: list[Term], factor: float) -> list[float] | None:
        """With clipping, returns each update's cosine with what ``values`` held, unless 0."""
        reference, products, squares = self._reference, np.zeros(len(terms)), 0.0
        growths = [self._growth(term, reference) if reference else 0 for term in terms]
        scales = [] if reference else [self._scale_to_peak(term) for term in terms]
        for index, place in enumerate(self._coding.places):
            total, own = values[place], values[place].copy() if self._clips else None
            squares += 0 if own is None else norm_of(own) ** 2
            for at, (content, weight, _) in enumerate(terms):
                if content.stored is None or not (norm := content.norms[index]):
                    continue
                piece = content.stored.read(index)
                if own is not None:
                    products[at] += np.einsum("i,i", own, piece)
                limit = growths[at] * reference.norms[index] if reference else scales[at] * norm
                piece *= factor * weight * min(1, limit / norm)
                total += piece
        if not squares:
            return None
        lengths = (math.sqrt(squares) * term.content.norm for term in terms)
        return [float(p / n) if n else 0.0 for p, n in zip(products, lengths, strict=True)]

    @property
    def chance(self) -> float:
        """The cosine that a random direction stays below."""
        return _DEVIATIONS / math.sqrt(self._coding.size)

    def doubtful(self, cosines: list[float]) -> list[bool]:
        """Near convergence, honest updates disagree too, so each is compared with the others."""
        usual = statistics.median_high(cosines or [0])
        return [usual > 4 * self.chance and one < _DOUBTFUL * usual for one in cosines]
