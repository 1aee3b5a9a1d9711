"""The current scores of this process's groups, for ``papilio top`` and Prometheus."""

import dataclasses
from typing import Any

from papilio._ledger import display
from papilio._ledger.tally import Score
from papilio._monitoring import _glance

_current: dict[int, list[Score]] = {}  # by the number of the backend; other threads read it


def publish(backend: Any, windows: int, scores: list[Score]) -> None:
    _current[backend._number] = scores
    section = {"windows": windows, "members": [dataclasses.asdict(one) for one in scores]}
    _glance.sections["scores"] = lambda: section


def metrics(backend: Any) -> str:
    return display.metrics(_current.get(backend._number, []), backend._group_name)


def top_lines(sections: list[dict | None]) -> list[str]:
    """Takes the section "scores" of each process of a job, and shows the newest."""
    newest = max(filter(None, sections), key=lambda one: one["windows"], default=None)
    if not newest or not newest["members"]:
        return []
    scores = [Score(**member) for member in newest["members"]]
    return ["", f"scores after window {newest['windows']}", *display.table(scores)]
