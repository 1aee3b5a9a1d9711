"""The current scores of this process's groups, for ``papilio top`` and Prometheus."""

import dataclasses
from typing import TYPE_CHECKING, NamedTuple

from papilio._backend.monitoring import _snapshot
from papilio._ledger import display
from papilio._ledger.tally import Score

if TYPE_CHECKING:  # `papilio top` runs without torch
    from papilio._backend.group.group import Group


class _Published(NamedTuple):
    scores: list[Score]  # other threads read them


def publish(group: "Group", windows: int, scores: list[Score]) -> None:
    group.keep(_Published, _Published(scores))
    section = {"windows": windows, "members": [dataclasses.asdict(one) for one in scores]}
    _snapshot.sections["scores"] = lambda: section


def metrics(group: "Group") -> str:
    published = group.find(_Published)
    return display.metrics(published.scores if published else [], group.name)


def top_lines(sections: list[dict | None]) -> list[str]:
    """Takes the section "scores" of each process of a job, and shows the newest."""
    newest = max(filter(None, sections), key=lambda one: one["windows"], default=None)
    if not newest or not newest["members"]:
        return []
    scores = [Score(**member) for member in newest["members"]]
    return ["", f"scores after window {newest['windows']}", *display.table(scores)]
