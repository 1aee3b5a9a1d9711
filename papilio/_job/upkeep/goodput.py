"""Accounts for the job's time. Each second goes to exactly one use, so the uses add up to it."""

import collections
import contextlib
import statistics
from collections.abc import Callable, Iterator, Mapping
from threading import get_ident

USES = {
    "training": "training",
    "starting": "the start",
    "absent": "absent ranks",
    "discarded": "discarded steps",
    "saving": "saves",
    "admitting": "returns and repairs",
    "delayed": "delays and evaluation",
}
_RECENT_STEPS = 31
_LONG_STEP = 2  # times the median; the rest of such a step is a delay


class Goodput:
    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._seconds = dict.fromkeys(USES, 0.0)
        self._step_began = clock()  # moved forward by what spending() has booked
        self._recent: collections.deque[float] = collections.deque(maxlen=_RECENT_STEPS)
        self._has_started = False
        self._is_discarded = False
        self._is_spending = False
        self._thread = get_ident()

    @contextlib.contextmanager
    def spending(self, use: str) -> Iterator[None]:
        """Books the outermost block on the training thread. Other threads hold up no step."""
        if self._is_spending or get_ident() != self._thread:
            yield
            return
        began = self._clock()
        self._is_spending = True
        try:
            yield
        finally:
            self._is_spending = False
            seconds = self._clock() - began
            self._seconds[use] += seconds
            self._step_began += seconds

    def discard_step(self) -> None:
        """The step under way will not change the model."""
        self._is_discarded = True

    def on_step(self, share: float) -> None:
        """``share`` is the part of the job's ranks whose work has counted in it."""
        now = self._clock()
        seconds = now - self._step_began
        use = "discarded" if self._is_discarded else "training"
        self._step_began = now
        self._is_discarded = False
        self._thread = get_ident()
        if not self._has_started:  # the first step compiles
            self._has_started = True
            self._seconds["starting"] += seconds
            return
        self._recent.append(seconds)
        usual = statistics.median_low(self._recent)
        if seconds > _LONG_STEP * usual:
            self._seconds["delayed"] += seconds - usual
            seconds = usual
        self._seconds[use] += share * seconds
        self._seconds["absent"] += (1 - share) * seconds

    def totals(self) -> list[float]:
        return list(self._seconds.values())

    def take_over(self, totals: list[float]) -> None:
        """A rank that joins continues the account of a member."""
        self._seconds = dict(zip(USES, totals, strict=True))
        self._step_began = self._clock()
        self._has_started = True
        self._recent.clear()  # its steps alone were shorter

    def seconds(self) -> dict[str, float]:
        return dict(self._seconds)

    def counters(self) -> dict[str, float]:
        seconds = self.seconds()
        counters = {f"goodput.seconds.{use}": value for use, value in seconds.items()}
        return counters | {"goodput.share": seconds["training"] / (sum(seconds.values()) or 1)}


def summary(seconds: Mapping[str, float]) -> str:
    """One line, which is empty before the job has trained."""
    if not seconds.get("training"):
        return ""
    total = sum(seconds.values())
    shares = {use: 100 * seconds.get(use, 0) / total for use in USES}
    duration = f"{total / 3600:.1f} h" if total >= 3600 else f"{total:.1f} s"
    line = f"goodput {shares.pop('training'):.1f} % of {duration}"
    largest_first = sorted(shares.items(), key=lambda pair: -pair[1])
    losses = [f"{USES[use]} {share:.1f} %" for use, share in largest_first if share >= 0.05]
    return f"{line}; the rest went to {', '.join(losses)}" if losses else line
