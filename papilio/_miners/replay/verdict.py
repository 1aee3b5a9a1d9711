"""What an audit concludes from a miner's update and from its replay. The rules are pure."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from papilio._diloco.model.coding import Coding

_RUN = 1024  # elements, which all codecs encode by themselves
_RUNS = 512  # at which updates are compared
_LEAST_MOVED = 256  # of their elements


class Comparison(NamedTuple):
    """Of an update with its replay, or the worst that passes."""

    agreement: float  # of the gradients
    distance: float  # of the updates

    def reaches(self, mark: "Comparison") -> bool:
        return self.agreement >= mark.agreement and self.distance <= mark.distance


MARK = Comparison(0.95, 0.5)
_OF_SPARSE = MARK._replace(distance=0.9)  # a small change makes the codec pick another element
_OF_ORTHOGONAL = MARK._replace(distance=1.5)  # the update only keeps the norm of the progress
# Before format 5, a miner kept its optimizer's state and its dropout. Other data stays below this.
OF_OLD_EVIDENCE = Comparison(0.05, np.inf)


def mark_for(codec: str, is_orthogonal: bool) -> Comparison:
    return _OF_ORTHOGONAL if is_orthogonal else _OF_SPARSE if codec == "sparse" else MARK


def agreement(sent: np.ndarray, replayed: np.ndarray, sizes: Sequence[int]) -> float:
    """Estimates the share of the gradients that a miner has computed. Each row is a step.

    The gradient of a share of the samples has about that share as its squared cosine with the whole
    one. What all batches have in common would raise it, so this compares differences of consecutive
    steps. That part only cancels between steps of similar size, so the smaller ones come last.
    """
    weights = np.array(sizes, float)
    norms = np.linalg.norm(np.array([sent, replayed], float), axis=2)
    # Steps without a finite gradient in the replay prove nothing, and may be half at most.
    total = max(weights[norms[1] > 0].sum(), weights.sum() / 2)
    if not len(steps := np.flatnonzero(norms.all(0) & (weights > 0))):
        return 0.0
    steps = steps[np.argsort(np.log2(weights.max() / weights[steps]) // 1, kind="stable")]
    rows = np.array([sent[steps], replayed[steps]]) / norms[:, steps, None]
    theirs, own = np.diff(rows, axis=1, prepend=rows[:, 1:2] if len(steps) > 1 else 0)
    lengths = np.linalg.norm(theirs, axis=1) * np.linalg.norm(own, axis=1)
    cosines = (theirs * own).sum(1) / np.where(lengths > 0, lengths, 1)
    return float(cosines * abs(cosines) @ weights[steps] / total)


def draw_positions(size: int, seed: int) -> np.ndarray:
    """A miner must not know the seed."""
    if size <= _RUN * _RUNS:
        return np.arange(size)
    runs = np.sort(np.random.default_rng(seed).choice(size // _RUN, _RUNS, replace=False))
    return (_RUN * runs[:, None] + np.arange(_RUN)).ravel()


def distance(update: np.ndarray, replayed: np.ndarray, like: Coding) -> float:
    """Relative to the smaller of the two, after the replay's update has passed the same codec."""
    if len(replayed) < like.size and np.count_nonzero(replayed) < _LEAST_MOVED:
        return 0.0  # the steps have moved only a few rows of a huge embedding
    coded = np.empty(len(replayed), like.dtype)
    like.format.decode(like.encode(replayed.astype(like.dtype)), coded)
    smaller = np.minimum(np.linalg.norm(update), np.linalg.norm(coded.astype(float)))
    return float(np.linalg.norm(update - coded) / smaller) if 0 < smaller < np.inf else np.inf
