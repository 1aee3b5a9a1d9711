"""What the reports of a replica's ranks say about their checkpoint. The rules are pure."""

import enum
from collections.abc import Sequence
from typing import NamedTuple


class Stage(enum.IntEnum):
    """Of one rank's write. The highest one in a replica is that of its checkpoint."""

    WRITTEN = 0  # its own part
    RUNNING = 1
    LOST = 2  # the rank has left the job, or was restarted
    FAILED = 3
    COMPLETE = 4  # it has found the parts of all ranks, and completed the checkpoint


class Report(NamedTuple):
    stage: Stage
    why: str = ""


LOST = Report(Stage.LOST)


def decisive(reports: dict[int, Report], replica: Sequence[int]) -> tuple[int, Report]:
    """Returns the rank whose report holds for the checkpoint, and that report."""
    pairs = ((rank, reports.get(rank, LOST)) for rank in replica)
    return max(pairs, key=lambda pair: pair[1].stage)
