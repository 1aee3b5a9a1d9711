"""The keyword arguments of a job, and their validation."""

import dataclasses
import math
import numbers
import os
from collections.abc import Mapping, Sequence
from typing import Any

_YEAR = 365 * 24 * 3600.0  # longer waits mean "for ever"


def checked_integer(name: str, value: Any, least: int) -> int:
    if isinstance(value, bool) or not hasattr(value, "__index__") or value < least:
        raise ValueError(f"papilio: {name}={value!r} must be an integer of at least {least}")
    return int(value)


def checked_number(name: str, value: Any, least: float) -> float:
    if not isinstance(value, numbers.Real) or not float(value) >= least:
        raise ValueError(f"papilio: {name}={value!r} must be a number of at least {least:g}")
    return float(value)


@dataclasses.dataclass(frozen=True)
class Settings:
    wait: float
    local: Sequence
    check: bool | None
    norm_limit: Any  # a float once it is checked
    busy_timeout: float
    checkpoint: Any
    save_every: int | None
    keep: int
    audit: Any = None
    samples: int = 1
    ledger: Any = None
    compare: Mapping[str, Any] | None = None
    snapshots: bool = False

    def checked(self) -> "Settings":
        folder, every, limit = self.checkpoint, self.save_every, self.norm_limit
        if every is not None and folder is None:
            raise ValueError("papilio: save_every needs checkpoint=FOLDER")
        if folder is not None and (not os.fspath(folder) or "://" in os.fspath(folder)):
            raise ValueError(f"papilio: checkpoint={folder!r} must be a folder of a file system")
        if self.ledger is not None and not isinstance(self.ledger, str | os.PathLike):
            raise TypeError(f"papilio: ledger={self.ledger!r} must be the path of a file")
        if not isinstance(self.compare, Mapping | None):
            raise TypeError(f"papilio: compare={self.compare!r} must be a dict of names and values")
        if not isinstance(self.snapshots, bool):
            raise TypeError(f"papilio: snapshots={self.snapshots!r} must be True or False")
        return dataclasses.replace(
            self,
            wait=min(checked_number("wait", self.wait, 0), _YEAR),
            local=self.local if isinstance(self.local, list | tuple) else [self.local],
            norm_limit=math.inf if limit is None else checked_number("norm_limit", limit, 2),
            busy_timeout=min(checked_number("busy_timeout", self.busy_timeout, 0), _YEAR),
            save_every=None if every is None else checked_integer("save_every", every, 1),
            keep=checked_integer("keep", self.keep, 1),
            samples=checked_integer("samples", self.samples, 1),
        )
