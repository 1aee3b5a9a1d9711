"""Moves a model to the weights that stored arrays add up to, and measures how it moves."""

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch

from papilio._diloco.model import parallel
from papilio._diloco.model.coding import Coding
from papilio._diloco.model.replica import OuterReplica
from papilio._miners.replay import spool

_NO_LIMITS = (np.zeros(0, np.int64), np.zeros(0))


class Term(NamedTuple):
    """A stored array with a factor. Methods raise OSError."""

    coding: Coding
    address: spool.Address
    factor: float = 1.0

    def read(self, index: int) -> bytes:
        return spool.read(self.coding, self.address, index)

    def norm(self) -> float:
        indices = range(len(self.coding.places))
        norms = parallel.in_order(lambda at: self.coding.norm(at, self.read(at)), indices)
        return abs(self.factor) * math.hypot(*norms)

    def at(self, positions: np.ndarray) -> np.ndarray:
        parts = [
            self.coding.decode(index, self.read(index))[_within(positions, place)]
            for index, place in enumerate(self.coding.places)
        ]
        return self.factor * np.concatenate(parts, dtype=float)


def write(replica: OuterReplica, terms: Sequence[Term], adds: bool) -> None:
    """Sets the parameters to the sum, or adds it. Only a window of the sum is in memory."""
    replica.between_steps()
    own = replica.weights.own
    own.find_masters()
    window = np.zeros(0, replica.weights.values.dtype)
    start = 0  # of the window
    decoded = [0] * len(terms)  # the parts of each term that are in it
    for part in own.parts():
        stop = part.place.stop
        if stop > min(_end_of(*pair) for pair in zip(terms, decoded, strict=True)):
            ends = [_count_up_to(term, stop) for term in terms]
            rest = window[part.place.start - start :]
            start = part.place.start
            window = np.zeros(max(map(_end_of, terms, ends)) - start, window.dtype)
            window[: len(rest)] = rest
            for term, first, end in zip(terms, decoded, ends, strict=True):
                for index in range(first, end):
                    place = term.coding.places[index]
                    sums = window[place.start - start : place.stop - start]
                    term.coding.format.add(term.read(index), sums, term.factor, 0, *_NO_LIMITS)
            decoded = ends
        flat = torch.from_numpy(window[part.place.start - start : stop - start])
        values = part.select(flat).to(part.values.device)
        part.values.add_(values) if adds else part.values.copy_(values)
    own.update_masters()


def _count_up_to(term: Term, stop: int) -> int:
    """The parts that have elements before ``stop``."""
    return math.ceil(stop / term.coding.length(0))


def _end_of(term: Term, count: int) -> int:
    return min(count * term.coding.length(0), term.coding.size)


def _within(positions: np.ndarray, place: slice) -> np.ndarray:
    first, end = positions.searchsorted([place.start, place.stop])
    return positions[first:end] - place.start


def parameters_at(replica: OuterReplica, positions: np.ndarray) -> np.ndarray:
    """The positions are sorted. It is a collective of the ranks that share sharded parameters."""
    replica.between_steps()
    parts = []
    for part in replica.weights.own.parts(gathers=True):
        indices = torch.from_numpy(_within(positions, part.place)).to(part.values.device)
        parts.append(part.values.reshape(-1)[indices].cpu().double().numpy())
    return np.concatenate(parts)
