"""What an audit concludes from the sketches of a miner and of a replay. The rules are pure."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

HIGHEST_MARK = 0.9
LOWEST_MARK = 0.05  # noise and other data stay below it
_LEAST_SIZE = 1 / 8  # of an update, relative to the replay's
_LEAST_COSINE = 0.2  # of an update with the replay's, relative to the mark
_LEAST_ORTHOGONAL_COSINE = -0.1  # such an update may hardly resemble its progress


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


class Marks(NamedTuple):
    """The agreements that pass."""

    like: float  # for a miner whose random numbers a replay repeats
    unlike: float

    @classmethod
    def of_own_runs(cls, like: float, unlike: float) -> "Marks":
        """Takes the agreements of a validator's own runs with their replay. The further these are
        below 1, the more they vary, which the exponents allow for."""
        if like <= 0:
            return cls(LOWEST_MARK, LOWEST_MARK)
        mark = min(0.96 * like**3, HIGHEST_MARK)
        other_mark = mark * min(max(unlike, 0) / like, 1) ** 1.5
        return cls(max(mark, LOWEST_MARK), max(other_mark, LOWEST_MARK))


def fits(sent: np.ndarray, replayed: np.ndarray, mark: float, is_orthogonal: bool) -> bool:
    """Whether an update roughly follows from its gradients. Takes the folded updates."""
    sent_norm = np.linalg.norm(sent)
    replayed_norm = np.linalg.norm(replayed)
    if not 0 < _LEAST_SIZE * replayed_norm <= sent_norm < np.inf:
        return False
    least = _LEAST_ORTHOGONAL_COSINE if is_orthogonal else _LEAST_COSINE * mark
    return bool(sent @ replayed >= least * sent_norm * replayed_norm)
