"""``job.values``: a few values that one member sets and that all members keep."""

import contextlib
import json
from collections.abc import Iterator, MutableMapping
from typing import Any

from papilio._job.job import Job

_LARGEST = 64 << 10  # bytes of all values together

Changes = dict[str, str | None]  # JSON by key; None deletes a key


def _plain(value: Any) -> Any:
    """Only immutable values are stored, because the job would not notice a change in place."""
    if isinstance(value, list | tuple):
        return tuple(map(_plain, value))
    if getattr(value, "ndim", None) == 0:
        value = value.item()
    if value is None or isinstance(value, bool | int | float | str):
        return value
    raise TypeError(
        f"papilio: job.values cannot hold a {type(value).__name__}, but only numbers, strings, "
        "None and tuples of them. Pass larger state to attach() as an object with state_dict()"
    )


def _applied(values: dict[str, str], changes: Changes) -> dict[str, str]:
    return {key: text for key, text in (values | changes).items() if text is not None}


class Values(MutableMapping):
    """The job's position holds the agreed values. A member's changes wait for the next exchange."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._changes: Changes = {}
        self._joins = 0
        # At the last look for the changes of a lost member.
        self._members: tuple = (0, job.group.size, 0)

    @property
    def has_changes(self) -> bool:
        if self._joins != self._job.joins:  # it has made them outside the job
            self._joins = self._job.joins
            self._changes = {}
        if self._job.membership.links:  # a look costs nothing there, and only members hold it
            self._changes = self._changes_of_lost_member() | self._changes
        return bool(self._changes)

    def _current(self) -> dict[str, str]:
        changes = self._changes if self.has_changes else {}
        self._changes = self._changes_of_lost_member() | changes
        return _applied(self._job.position.values, self._changes)

    def _changes_of_lost_member(self) -> Changes:
        """A leader may save a model, note its loss, and die before the next step."""
        job = self._job
        members = (job.views, len(job.membership.members), job.membership.named_leader)
        if members == self._members or not (job.joined and job.membership.watch.reachable):
            return {}
        self._members = members
        with contextlib.suppress(RuntimeError, ValueError):  # the store may be away
            base, changes = job.membership.discovery.proposed_values()
            if base == job.position.values:
                return changes
        return {}

    def _change(self, key: str, text: str | None) -> None:
        job = self._job
        if not isinstance(key, str):
            raise TypeError(f"papilio: a key of job.values must be a string, not {key!r}")
        current = self._current()
        if len(json.dumps(_applied(current, {key: text}))) > _LARGEST:
            raise ValueError(
                f"papilio: job.values[{key!r}] would take the values beyond 64 KiB; pass larger "
                "state to attach() as an object with state_dict()"
            )
        if current.get(key) == text:
            return
        self._changes[key] = text
        if job.joined and job.membership.watch.reachable:
            with contextlib.suppress(RuntimeError):
                job.membership.discovery.propose_values(job.position.values, self._changes)

    def exchange(self) -> None:
        """A collective. The lowest rank prevails, and a miner's changes do not count."""
        self._current()  # so that a checkpoint has the changes of a lost member
        changes = self._job.group.gather_json(self._changes)
        if self._job.joined:
            for rank in sorted(changes, reverse=True):
                self._job.position.values = _applied(self._job.position.values, changes[rank])
            self._changes = {}

    def __getitem__(self, key: str) -> Any:
        return _plain(json.loads(self._current()[key]))

    def __setitem__(self, key: str, value: Any) -> None:
        self._change(key, json.dumps(_plain(value)))

    def __delitem__(self, key: str) -> None:
        if key not in self:
            raise KeyError(key)
        self._change(key, None)

    def __iter__(self) -> Iterator[str]:
        return iter(self._current())

    def __len__(self) -> int:
        return len(self._current())

    def __repr__(self) -> str:
        return repr(dict(self))


class PendingChanges:
    """The changes of this rank that the others have not seen, as a part of its snapshot."""

    def __init__(self, values: Values) -> None:
        self._values = values

    def state_dict(self) -> Changes:
        return dict(self._values._changes)

    def load_state_dict(self, state: Changes) -> None:
        self._values._changes = state
