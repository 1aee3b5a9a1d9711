"""Decides which of a script's checkpoints are complete. The rules are pure.

A save holds up the rank that makes it, and a step needs every live rank. A checkpoint is therefore
complete once the job has gone on to average the gradients of a later step, and the files have not
changed since. Without that evidence, the files' own formats must show that they are whole.
_step_table.py defines the ticks by which rank 0 reports its steps.
"""

import dataclasses
import enum
import math
import re
from collections.abc import Mapping
from typing import NamedTuple

# A background thread may still be adding files, so some folders must also stay unchanged.
_QUIET = 2.0  # seconds, if no earlier checkpoint shows which files belong to the folder
_QUIET_IF_SMALLER = 30.0  # if it lacks files of the previous checkpoint
_STALLED = 30.0  # seconds without a change after which a save no longer advances


class Content(enum.Enum):
    WHOLE = enum.auto()
    UNKNOWN = enum.auto()  # its format does not tell
    TRUNCATED = enum.auto()


class File(NamedTuple):
    size: int
    modified: int
    content: Content


# The files of a checkpoint by their relative names. A single file has the name "".
Files = Mapping[str, File]


def modified(files: Files) -> int:
    return max((file.modified for file in files.values()), default=0)


def _is_damaged(files: Files) -> bool:
    return not files or any(file.content is Content.TRUNCATED for file in files.values())


def _kinds(files: Files) -> set[str]:
    """Without their numbers, so that the files of an absent rank are not missed."""
    return {re.sub(r"\d+", "0", name) for name in files}


class Choice(NamedTuple):
    path: str | None  # the newest complete checkpoint
    step: int  # that this start of the ranks had made when it appeared
    incomplete: list[str]  # the newer ones


class Answer(enum.Enum):
    """What the launcher does with a rank 0 that has paused."""

    RELEASE = enum.auto()
    HOLD = enum.auto()
    RESTART = enum.auto()


@dataclasses.dataclass
class _Record:
    files: Files
    earliest_step: int  # after which it can have been saved
    step: int  # at which it was first seen
    due: float  # the step whose beginning shows that the save has ended
    changed: float  # the time at which it was last seen to change
    is_awaited: bool = False  # it has appeared after rank 0's first pause
    has_ended: bool = False  # a further change probably belongs to the next save
    is_confirmed: bool = False


class Catalog:
    def __init__(
        self, found: Mapping[str, Files], copies: Mapping[str, Files], trusted: str | None = None
    ) -> None:
        """``found`` exists before the ranks start. ``copies`` holds versions that were complete,
        and the checkpoint ``trusted`` is known to be."""
        self.newest: str | None = None  # of the confirmed checkpoints
        self.previous: str | None = None  # the one that was confirmed before it
        self.interval = 0.0  # seconds between these two
        self._records: dict[str, _Record] = {}
        self._reference: Files = {}  # the files of the newest one
        self._confirmed_at = math.inf
        self._tick = 0
        self._has_paused = False
        for path in sorted(found, key=lambda path: (modified(found[path]), path)):
            record = self._records[path] = _Record(found[path], 0, 0, 0, -math.inf)
            if path in copies and copies[path] != found[path]:
                self.newest = path
                self._reference = copies[path]
                record.due = math.inf
            if path == trusted or self._is_complete(path):
                self._confirm(path, math.inf)

    @property
    def newest_files(self) -> Files:
        return self._reference

    @property
    def has_unconfirmed(self) -> bool:
        return not all(record.is_confirmed for record in self._records.values())

    @property
    def next_expected(self) -> float:
        """When the next checkpoint will probably be complete, or -inf if that is unknown."""
        return self._confirmed_at + self.interval if self.interval else -math.inf

    def is_saving(self, now: float) -> bool:
        unconfirmed = (record for record in self._records.values() if not record.is_confirmed)
        return any(now - record.changed < _STALLED for record in unconfirmed)

    def observe(
        self, now: float, found: Mapping[str, Files], writing: set[str], tick: int, is_paused: bool
    ) -> None:
        """``tick`` was read after the files. A rank has the checkpoints in ``writing`` open."""
        step = tick // 2
        # During rank 0's backward pass, another rank may finish that step and begin its next save.
        due = (tick + 1) // 2 + 1
        self._records = {path: self._records[path] for path in self._records.keys() & found.keys()}
        for path in sorted(found, key=lambda path: (modified(found[path]), path)):
            record = self._records.get(path)
            has_changed = record is None or record.files != found[path]
            if record is None or (has_changed and record.has_ended):
                record = _Record(found[path], self._tick // 2, step, due, now, self._has_paused)
                self._records[path] = record
            elif has_changed or (path in writing and not record.has_ended):
                # A pause waits for the slower writers of the save that has just been seen.
                if not (is_paused and record.due == step):
                    record.due = due
                record.files = found[path]
                record.changed = now
            is_at_rest = path not in writing and not _is_damaged(record.files)
            record.has_ended |= is_at_rest and step >= record.due and not has_changed
            is_quiet = now - record.changed >= self._quiet_time(path)
            if is_at_rest and is_quiet and step >= record.due and not record.is_confirmed:
                self._confirm(path, now)
        if tick > 1 and self._confirmed_at == math.inf:  # the first interval begins
            self._confirmed_at = now
        self._tick = tick
        self._has_paused |= is_paused

    def _confirm(self, path: str, now: float) -> None:
        record = self._records[path]
        record.has_ended = record.is_confirmed = True
        if modified(record.files) >= modified(self._reference):
            self.previous = self.newest
            self.newest = path
            self._reference = record.files
            self.interval = now - self._confirmed_at if now > self._confirmed_at else 0.0
            self._confirmed_at = now

    def _quiet_time(self, path: str) -> float:
        files = self._records[path].files
        if _is_damaged(files):
            return _QUIET
        if "" in files:
            return 0.0
        if not _kinds(self._reference) <= _kinds(files):
            return _QUIET_IF_SMALLER
        return _QUIET if self.newest in (None, path) else 0.0

    def answer(self, now: float, writing: set[str]) -> Answer:
        """Call it after ``observe()``. A restart is due if it would repeat no finished step, or
        one step if the checkpoint has appeared during that step. Only the pauses can tell such a
        checkpoint from one that was seen late."""
        step = self._tick // 2
        answer = Answer.RELEASE
        for path, record in self._records.items():
            oldest = step - 2 if record.is_awaited else step - 1
            if record.due != step or record.earliest_step < oldest:
                continue
            if record.is_confirmed and path == self.newest:
                return Answer.RESTART
            if path in writing or now - record.changed < self._quiet_time(path):
                answer = Answer.HOLD
        return answer

    def choose(self) -> Choice:
        """Call it after the ranks have ended and the files have been observed."""
        incomplete: list[str] = []
        paths = sorted(self._records, key=lambda path: (modified(self._records[path].files), path))
        for path in reversed(paths):
            if self._is_complete(path):
                empty = [other for other in paths if not self._records[other].files]
                return Choice(path, self._records[path].step, incomplete + empty)
            incomplete.append(path)
        return Choice(None, 0, incomplete)

    def saved_after(self, step: float) -> set[str]:
        return {path for path, record in self._records.items() if record.step > step}

    def _is_complete(self, path: str) -> bool:
        record = self._records[path]
        if record.is_confirmed:
            return True
        if _is_damaged(record.files):
            return False
        if self._tick // 2 >= record.due and _kinds(self._reference) <= _kinds(record.files):
            return True
        return self._proves_itself(path)

    def _proves_itself(self, path: str) -> bool:
        """A folder needs all files of the previous checkpoint, and none of them may be left over
        from it. A file of an unknown format counts as whole if it has the same size as there."""
        files = self._records[path].files
        if "" in files:
            return files[""].content is Content.WHOLE
        if not self._reference or not self._reference.keys() <= files.keys():
            return False
        last = max(self._reference, key=lambda name: self._reference[name].modified)
        if path == self.newest and files[last].modified < modified(files):
            return False  # a later save has begun to overwrite it
        for name, file in files.items():
            earlier = self._reference.get(name)
            has_same_size = earlier is not None and earlier.size == file.size
            if (path == self.newest and file == earlier) or not (
                file.content is Content.WHOLE or has_same_size
            ):
                return False
        return True
