"""Finds how far a job is, from the state that all validators share."""

import re
import sys

from papilio._diloco.rules import spans
from papilio._diloco.rules.shares import Shares
from papilio._miners.status.snapshot import Progress
from papilio._state.records import Position


def progress_of(position: Position, shares: Shares, dataset_size: int | None) -> Progress:
    """``dataset_size`` counts the items that are dealt, and is None if that number is unknown."""
    loop = re.fullmatch(r"job\.(steps|epochs)\((\d+)\)", "".join(position.loops[-1:]))
    total = int(loop[2]) if loop and int(loop[2]) < sys.maxsize else None
    if loop and loop[1] == "steps":
        return Progress(position.step, steps=total)
    if shares.epoch < 0:
        return Progress(position.step)
    units = position.shards or -(-(dataset_size or 0) // shares.size)
    used = 1 - spans.length(spans.below(shares.remaining(), units)) / units if units else None
    # The epoch of the shares is the latest one that was dealt, also after its end.
    return Progress(position.step, epoch=shares.epoch + 1, epochs=total, data_used=used)
