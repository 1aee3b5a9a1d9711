"""How much of its time a rank gives to snapshots. The rules are pure, and times are in seconds."""

import collections
import statistics

SNAPSHOT_SHARE = 0.02
_TRANSFER_SHARE = 0.01
_WINDOW = 60.0  # a rank may use the share of so much time at once
_SAMPLES = 5  # their median ignores an evaluation, or a moment in which the host was busy
_FEWEST_SAMPLES = 3
_MOST_BUSY_STEPS = 10  # then a step without a transfer shows what a step takes now


class _Allowance:
    def __init__(self, share: float) -> None:
        self._share = share
        self.left = share * _WINDOW

    def book(self, elapsed: float, cost: float) -> None:
        self.left = min(self._share * _WINDOW, self.left + self._share * elapsed - cost)


class Pace:
    def __init__(self) -> None:
        self._snapshots = _Allowance(SNAPSHOT_SHARE)
        self._transfers = _Allowance(_TRANSFER_SHARE)
        self._costs: collections.deque[float] = collections.deque(maxlen=_SAMPLES)
        self._quiet_steps: collections.deque[float] = collections.deque(maxlen=_SAMPLES)
        self._busy_steps: collections.deque[float] = collections.deque(maxlen=_SAMPLES)
        self._busy_in_a_row = 0

    @property
    def cost(self) -> float:
        """For which a snapshot usually holds up the training."""
        return statistics.median_low(self._costs or [0.0])

    @property
    def has_time(self) -> bool:
        return self._snapshots.left > 0

    @property
    def has_time_to_send(self) -> bool:
        most = _MOST_BUSY_STEPS if len(self._quiet_steps) >= _FEWEST_SAMPLES else 1
        return self._transfers.left > 0 and self._busy_in_a_row < most

    def on_snapshot(self, cost: float) -> None:
        self._costs.append(cost)
        self._snapshots.book(0.0, self.cost)

    def on_step(self, seconds: float, is_busy: bool) -> None:
        """A transfer blocks nothing, but it shares the network and the processors with the step.
        Its cost is therefore what the steps with a transfer take longer."""
        (self._busy_steps if is_busy else self._quiet_steps).append(seconds)
        self._busy_in_a_row = self._busy_in_a_row + 1 if is_busy else 0
        delay = 0.0
        if is_busy and min(len(self._busy_steps), len(self._quiet_steps)) >= _FEWEST_SAMPLES:
            delay = statistics.median(self._busy_steps) - statistics.median(self._quiet_steps)
        self._snapshots.book(seconds, 0.0)
        self._transfers.book(seconds, delay)
