"""Which runs an audit needs, and what it concludes from their results."""

import enum
import math
from collections.abc import Callable, Generator

from papilio._miners.replay.similarity import Excerpt, cosine, dimensions, fits
from papilio._miners.rules.audits import MARK

WARM_UP_STEPS = 8
FIRST_STEPS = 16  # in which the optimizer's earlier state matters most
_CLOSE = 0.75  # an update on other batches can reach a lower cosine than this, and beat a control
_LEAST_FIDELITY = 0.8  # of a codec, for which that limit is lowered
_IDENTICAL = 0.97  # the cosine with the replay that needs no control
_AS_GOOD = 0.98  # of the control's cosine, which needs no run on other batches
_LONG = 16  # steps; in shorter updates, what all have in common can reach that too
_LEAST_CONTROL = 0.04  # the agreement of two honest runs, below which an audit is void
_LEAST_SIGNAL = 1.5  # the same, in times the doubt; below it, noise could pass
_WEAK_CONTROL = 0.1  # the agreement below which an audit can pass, but cannot fail
# These are measured in tests/unit/python/miners/replay/test_replay_outcomes.py.
_CHANCE, _MOMENTUM = 5.0, 4.0


class Run(enum.IntEnum):
    """All begin at the miner's weights. In a trial, all have a new optimizer, as the miner had."""

    REPLAY = 1  # the miner's batches, with the validator's optimizer state
    CONTROL = 2  # the same with another state, as an honest miner has it
    OTHERS = 3  # like the replay, but on other batches
    FIRST_STEPS = 4  # those of the control, followed by the replay's; it is closer than a control
    RESEEDED = 5  # like the replay, with other random numbers, as another device draws them


def agreement(with_replay: float, with_others: float) -> float:
    """From an update's cosines with the replay, and with a run on other batches."""
    common = max(0.0, with_others)
    return (with_replay - common) / (1 - common) if common < 1 else 0.0


def quotient(of_miner: float, of_control: float, dimensions: float, steps: float) -> float | None:
    """From their agreements. None makes the audit void.

    The miner gets the benefit of the doubt, which is about three standard deviations. It comes from
    chance in a small model, and from the unknown momentum at the start of a short update.
    """
    doubt = math.hypot(_CHANCE / dimensions**0.5, _MOMENTUM * of_control * (1 - of_control) / steps)
    if of_control < max(_LEAST_CONTROL, _LEAST_SIGNAL * doubt):
        return None
    if of_control < _WEAK_CONTROL:  # here, the doubt would hide half of the work
        return of_miner / of_control if of_miner >= MARK * of_control else None
    return (of_miner + doubt) / of_control


def verify(
    sent: Excerpt, steps: int, trial: bool, coded: Callable[[], Excerpt] | None = None
) -> Generator[Run, Excerpt, float | None]:
    """Yields the runs that it needs, and returns the miner's agreement relative to the control.

    The control has the replay's random numbers, so a miner gains nothing by knowing them. If the
    miner has had others, both are compared with a run whose random numbers neither has had.
    ``coded()`` returns the replay as the codec would round it, which lowers all cosines.
    """
    replay = yield Run.REPLAY
    if not any(weights := dimensions(replay)):
        return 0.0 if any(values.any() for values in sent.values) else None
    runs = [replay]
    close = _CLOSE * max(_LEAST_FIDELITY, cosine(coded(), replay, weights) if coded else 1)

    def is_as_good(control: Excerpt, reference: Excerpt) -> bool:
        needed = max(close, _AS_GOOD * cosine(control, reference, weights))
        is_telling = trial or steps >= _LONG  # a trial's control differs only by the codec
        return is_telling and cosine(sent, reference, weights) >= needed and fits(sent, runs)

    def judge(reference: Excerpt) -> float | None:
        of_miner, of_control = (
            agreement(cosine(update, reference, weights), cosine(update, others, weights))
            for update in (sent, control)
        )
        return quotient(of_miner, of_control, sum(weights), math.inf if trial else steps)

    if (closeness := cosine(sent, replay, weights)) >= _IDENTICAL and fits(sent, runs):
        return 1.0
    is_worth_trying = steps > FIRST_STEPS + WARM_UP_STEPS and closeness >= close
    if is_worth_trying and is_as_good((yield Run.FIRST_STEPS), replay):
        return 1.0
    runs.append(control := (yield Run.CONTROL))
    if is_as_good(control, replay):
        return 1.0
    others = yield Run.OTHERS
    if (seeded := judge(replay) or 0.0) >= _AS_GOOD and fits(sent, runs):
        return seeded
    runs.append((yield Run.RESEEDED))
    if not fits(sent, runs):
        return 0.0
    reseeded = judge(runs[-1])
    return max(seeded, reseeded or 0.0) if seeded >= MARK else reseeded
