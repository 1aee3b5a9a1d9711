"""What is equal for all systems: the size of the job, its limits and the day's faults."""

from typing import NamedTuple

RANKS = 3  # each on its own host; one further host is the spare
LAYERS = 12
SETTINGS_VARIABLE = "GOODPUT_SETTINGS"
# Steps between checkpoints, near Young's optimum, sqrt(2 x cost of a save x time between faults).
SAVE_FOR_EVERY_FAULT = 3
SAVE_FOR_PREEMPTION = 8
ASYNC_INTERVALS = (1, 2, 4)  # each has a day of its own


class Invalid(Exception):
    """The day did not go as planned, or its model is wrong, so it gives no figure."""


class Settings(NamedTuple):
    """All durations are seconds."""

    width: int = 2048
    day: float = 150.0
    wait: float = 1.2  # of each step, in place of a GPU's work
    imports: float = 4.0  # of each new process, in place of importing torch
    timeout: int = 5  # every limit that detects a fault

    @property
    def parameters(self) -> int:
        return LAYERS * self.width**2

    @property
    def grace(self) -> int:
        """The time from the scheduler's SIGTERM to its SIGKILL."""
        return 3 * self.timeout


class Fault(NamedTuple):
    due: float  # as a share of the day
    kind: str
    rank: int


FAULTS = (
    Fault(0.01, "bad batch", 1),
    Fault(0.08, "kill", 2),
    Fault(0.21, "hang", 1),
    Fault(0.39, "kill", 0),
    Fault(0.51, "bad batch", 2),
    Fault(0.58, "dead host", 1),
    Fault(0.78, "preemption", 0),
)
