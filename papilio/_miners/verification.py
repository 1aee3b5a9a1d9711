"""Which runs an audit needs, and what it concludes from their results."""

import enum
import math
from collections.abc import Generator, Sequence

import torch

from papilio._miners import audits
from papilio._miners.similarity import cosine, dimensions

WARM_UP_STEPS = 8
FIRST_STEPS = 16  # in which the optimizer's earlier state matters most
_CLOSE = 0.75  # an update on other batches can reach a lower cosine than this, and beat a control
_IDENTICAL = 0.97  # the cosine with the replay that needs no control
_AS_GOOD = 0.98  # of the control's cosine, which needs no run on other batches
_LONG = 16  # steps; in shorter updates, what all have in common can reach that too

Directions = Sequence[torch.Tensor]


class Run(enum.IntEnum):
    """All begin at the miner's weights. In a trial, all have a new optimizer, as the miner had."""

    REPLAY = 1  # the miner's batches, with the validator's optimizer state
    CONTROL = 2  # the same with another state, as an honest miner has it
    OTHERS = 3  # like the replay, but on other batches
    FIRST_STEPS = 4  # those of the control, followed by the replay's; it is closer than a control


def quotient(sent: Directions, steps: int, trial: bool) -> Generator[Run, Directions, float | None]:
    """Yields the runs that it needs, and returns the miner's agreement relative to the control."""
    replay = yield Run.REPLAY
    if not any(weights := dimensions(replay)):
        return 0.0 if any(one.any() for one in sent) else None
    if (of_miner := cosine(sent, replay, weights)) >= _IDENTICAL:
        return 1.0
    if steps > FIRST_STEPS + WARM_UP_STEPS and of_miner >= _CLOSE:
        of_control = cosine((yield Run.FIRST_STEPS), replay, weights)
        if of_miner >= _AS_GOOD * of_control:
            return 1.0
    control = yield Run.CONTROL
    of_control = cosine(control, replay, weights)
    if steps >= _LONG and of_miner >= max(_CLOSE, _AS_GOOD * of_control):
        return 1.0
    others = yield Run.OTHERS
    return audits.quotient(
        audits.agreement(of_miner, cosine(sent, others, weights)),
        audits.agreement(of_control, cosine(control, others, weights)),
        sum(weights),
        math.inf if trial else steps,
    )
