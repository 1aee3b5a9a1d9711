"""Adds the miners' updates to a validator's own, and limits how far each can move the sum."""

import math
import statistics
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import NamedTuple

import numpy as np

from papilio._diloco.model import parallel
from papilio._diloco.model.coding import Coding, root_of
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
    """Each pass takes a part of the sum through all updates, while that part is in the cache."""

    def __init__(
        self, coding: Coding, sizes: Sequence[int], on_part: Callable[[], None] = lambda: None
    ) -> None:
        """``sizes`` has the elements of each tensor."""
        self._coding = coding
        self._raw = Coding(coding.size, coding.dtype, "raw").format
        self._ends = np.cumsum(sizes)
        self._on_part = on_part

    def measure(self, values: np.ndarray, trained: Sequence[bool]) -> tuple[float, list[float]]:
        """Returns the norm, and the largest element of each tensor. A trained tensor that this
        data has not reached, such as a rare expert, gets the median of the others."""
        coding = self._coding
        largest = np.zeros(len(self._ends))

        def measure_part(index: int) -> tuple[float, int, list[float]]:
            place = coding.places[index]
            part = values[place]
            if coding.codec == "sparse":  # it enlarges an honest update
                part = coding.decode(index, coding.encode(part))
            first, last = self._ends.searchsorted([place.start, place.stop - 1], "right")
            tensors = np.split(part, self._ends[first:last] - place.start)
            sizes = [self._raw.largest(tensor, len(tensor)) for tensor in tensors]
            return self._raw.squares(part, len(part)), first, sizes

        total = 0.0
        for squares, first, sizes in parallel.in_order(measure_part, range(len(coding.places))):
            total += squares
            known = largest[first : first + len(sizes)]
            np.maximum(known, sizes, out=known)
        usual = np.median(largest[largest > 0]) if largest.any() else 0.0
        return root_of(total), np.where(largest > 0, largest, usual * np.array(trained)).tolist()

    def _pass(
        self, contents: Sequence[Content], use: Callable[[int, slice, bytes], float | None]
    ) -> list[float | OSError]:
        """Calls ``use`` with each part of each update. Returns the sums of its results."""
        errors: dict[int, OSError] = {}

        def visit(index: int) -> np.ndarray:
            results = np.zeros(len(contents))
            for number, content in enumerate(contents):
                try:
                    if content.stored and content.norm:
                        part = content.stored.read(index)
                        results[number] = use(number, self._coding.places[index], part) or 0
                except OSError as error:
                    errors[number] = error.with_traceback(None)
            return results

        sums = np.zeros(len(contents))
        for results in parallel.in_order(visit, range(len(self._coding.places) if contents else 0)):
            with np.errstate(all="ignore"):
                sums += results
            self._on_part()
        return [errors.get(number, total) for number, total in enumerate(sums.tolist())]

    def products(self, values: np.ndarray, contents: Sequence[Content]) -> list[float | OSError]:
        """Returns the inner product with each update."""
        product = self._coding.format.product
        return self._pass(contents, lambda _, place, part: product(part, values[place]))

    def add(
        self, values: np.ndarray, terms: Sequence[Term], reference: Reference | None, every: int
    ) -> list[OSError | None]:
        """Without a reference, nothing is clipped."""
        ends = self._ends if reference else self._ends[:0]
        factors = [term.weight for term in terms]
        limits = [np.zeros(0)] * len(terms)
        for number, term in enumerate(terms):
            if reference and term.content.norm:
                growth = reference.growth(term.steps, every)
                size = term.content.norm / reference.norm
                factors[number] *= min(1, growth * reference.norm / term.content.norm)
                limits[number] = max(growth, size) * np.array(reference.largest)  # before shrinking

        def add_part(number: int, place: slice, part: bytes) -> None:
            add = self._coding.format.add
            add(part, values[place], factors[number], place.start, ends, limits[number])

        results = self._pass([term.content for term in terms], add_part)
        return [result if isinstance(result, OSError) else None for result in results]
