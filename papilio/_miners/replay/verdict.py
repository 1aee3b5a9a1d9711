"""What an audit concludes from the sketches of a miner and of a replay. The rules are pure."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

HIGHEST_MARK = 0.9
LOWEST_MARK = 0.05  # noise and other data stay below it
_POSITIONS = 1 << 18  # at which updates are compared
_LEAST_MOVED = 256  # of them
_LEAST_SIZE = 1 / 32  # of an update, relative to the replay's
_CODED_SQUARES = 10  # of a sparse update, relative to those of the progress, at most
_LEAST_FIT = 0.7  # of an update with the replay's, relative to that of the own runs
_LONG = 16  # steps; a shorter update consists more of the unknown momentum
_LEAST_ORTHOGONAL_FIT = -0.1  # such an update may hardly resemble its progress


def agreement(sent: np.ndarray, replayed: np.ndarray, sizes: Sequence[int]) -> float:
    """Estimates the share of the gradients that a miner has computed. Each row is a step.

    The gradient of a share of the samples has about that share as its squared cosine with the whole
    one. What all batches have in common would raise it, so this compares consecutive differences.
    """
    weights = np.array(sizes, float)
    norms = np.linalg.norm(np.array([sent, replayed], float), axis=2)
    both = norms.all(0)
    # Steps without a finite gradient on both sides prove nothing, and may be half at most.
    total = max(weights[norms.any(0)].sum(), weights.sum() / 2)
    if not weights[both].any():
        return 0.0
    scales = np.sqrt(weights[both]) / norms[:, both]
    theirs, own = np.diff([sent[both], replayed[both]] * scales[..., None], axis=1, prepend=0)
    lengths = np.linalg.norm(theirs, axis=1) * np.linalg.norm(own, axis=1)
    cosines = (theirs * own).sum(1) / np.where(lengths > 0, lengths, 1)
    # A difference consists mostly of its larger step.
    larger = np.maximum(weights[both], np.append(0, weights[both][:-1]))
    return float(np.average(cosines * abs(cosines), weights=larger) * weights[both].sum() / total)


def draw_positions(size: int, seed: int) -> np.ndarray:
    """A miner must not know the seed."""
    if size <= _POSITIONS:
        return np.arange(size)
    return np.sort(np.random.default_rng(seed).integers(size, size=_POSITIONS))


def fit(update: np.ndarray, replayed: np.ndarray, decay: np.ndarray) -> float:
    """The share of an update's squared norm that has the replay's signs, minus that against them.

    Only the signs count, because each optimizer scales each gradient by moments of its own. Where
    one of them has damped the gradient, weight decay sets the sign instead. ``decay`` is the most
    that it can have added. The result is -1 for an update that is far too small, or is not finite.
    """
    if len(replayed) == _POSITIONS and np.count_nonzero(replayed) < _LEAST_MOVED:
        return 1.0  # the steps have moved only a few rows of a huge embedding
    if not 0 < _LEAST_SIZE * np.linalg.norm(replayed) <= np.linalg.norm(update) < np.inf:
        return -1.0
    has_only_decayed = (replayed * decay > 0) & (abs(replayed) <= 2 * abs(decay))
    squares = np.where(has_only_decayed, 0, update**2)
    signs = np.sign(update) * np.sign(replayed)
    excused = min(squares[(signs < 0) & (update * decay > 0)].sum(), _CODED_SQUARES * decay @ decay)
    judged = squares.sum() - excused
    return float((squares @ signs + excused) / judged) if judged > 0 else 0.0


class Comparison(NamedTuple):
    """Of a run with its replay, or the least that passes."""

    agreement: float  # of the gradients
    fit: float  # of the updates

    def reaches(self, mark: "Comparison") -> bool:
        return self.agreement >= mark.agreement and self.fit >= mark.fit


class OwnRuns(NamedTuple):
    """How well a validator's runs with a miner's momentum agree with their replay."""

    like: Comparison = Comparison(1.0, 1.0)
    unlike: Comparison = Comparison(1.0, 1.0)  # with the random numbers of another device

    def mark(self, is_like: bool, steps: int, is_orthogonal: bool = False) -> Comparison:
        """The further agreements are below 1, the more they vary, which the exponents allow for."""
        like = max(self.like.agreement, LOWEST_MARK)
        own = self.like if is_like else self.unlike
        relative = min(max(own.agreement, 0) / like, 1)
        agreement = min(0.96 * like**3, HIGHEST_MARK) * relative**1.5
        least = _LEAST_FIT * max(own.fit, 0) * min(steps / _LONG, 1) ** 0.5
        return Comparison(
            max(agreement, LOWEST_MARK), _LEAST_ORTHOGONAL_FIT if is_orthogonal else least
        )
