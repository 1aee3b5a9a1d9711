"""Decides which of a script's saves are complete, and which one to keep. The rules are pure.

A save holds up the rank that makes it, and a step needs every live rank. A save has therefore ended
once the job has gone on to average the gradients of a later step, unless a thread writes in the
background. So it must also have written as many files of each kind as the saves before it.
_step_table.py defines the ticks by which rank 0 reports its steps.
"""

import collections
import enum
import functools
import itertools
import math
import operator
from collections.abc import Collection, Mapping
from typing import NamedTuple

from papilio._launch.recovery import listing
from papilio._launch.recovery.journal import Entry, Journal, State
from papilio._launch.recovery.listing import Content, Files

DEPTH = 16  # the saves that have an entry
_STALLED = 30.0  # seconds without a change after which a save no longer advances
_QUIET = 2.0  # seconds, plus four times the previous save's, if it has only left old files in place


class Answer(enum.Enum):
    """What the launcher does with a rank 0 that has paused."""

    RELEASE = enum.auto()
    HOLD = enum.auto()
    RESTART = enum.auto()


class Ranks(NamedTuple):
    """What the ranks were doing after the files had been listed."""

    tick: int = 0  # of rank 0
    is_paused: bool = False
    size: int = 1
    lost: Collection[int] = ()
    are_present: bool = True  # it may be False before ``lost`` names a rank


class Catalog:
    def __init__(self, journal: Journal) -> None:
        self.journal = journal
        self.seen: dict[str, Files] = {}  # the latest listing of each path that has an entry
        self.has_news = False  # for the journal; the caller resets it
        self.interval = 0.0  # seconds between the last two complete saves
        self.attempt = 0
        self._completed: Entry | None = None  # the latest one of this attempt
        self._completed_at = math.inf
        self._tick = 0
        self._has_paused = False

    @property
    def entries(self) -> list[Entry]:
        return self.journal.entries

    def begin(self, attempt: int) -> None:
        self.attempt = attempt
        self._completed_at = math.inf
        self._tick = 0
        self._has_paused = False
        for entry in self.entries:
            entry.due, entry.changed, entry.has_ended = math.inf, -math.inf, True
        self.has_news = True

    def latest(self, path: str) -> Entry | None:
        return next((entry for entry in reversed(self.entries) if entry.path == path), None)

    def is_in_place(self, entry: Entry) -> bool:
        """Whether its path still has the files of that save."""
        files = self.seen.get(entry.path, {})
        return self.latest(entry.path) is entry and entry.files.items() <= files.items()

    @property
    def overwrites(self) -> bool:
        """Whether the next save may go to an existing path."""
        paths = [entry.path for entry in self.entries if entry.state is not State.UNUSABLE]
        pairs = itertools.pairwise(map(listing.numbers_of, paths))
        return len(paths) < 2 or any(earlier >= later for earlier, later in pairs)

    def _open(self) -> list[Entry]:
        own = (entry for entry in self.entries if entry.attempt == self.attempt > 0)
        return [one for one in own if one.state is State.OPEN and self.latest(one.path) is one]

    @property
    def has_open(self) -> bool:
        return bool(self._open())

    @property
    def next_expected(self) -> float:
        """When the next checkpoint will probably be complete, or -inf if that is unknown."""
        is_known = self.interval and self._completed_at < math.inf
        return self._completed_at + self.interval if is_known else -math.inf

    def is_saving(self, now: float) -> bool:
        return any(now - entry.changed < _STALLED for entry in self._open())

    def needs_all_ranks(self, size: int) -> bool:
        """Whether the survivors of a loss cannot write a complete checkpoint."""
        if any(e.state is State.UNUSABLE and e.attempt == self.attempt for e in self.entries):
            return True
        return any(_has_rank_files(one, size) for one in self._models(None)[-1:])

    def _models(self, entry: Entry | None) -> list[Entry]:
        """The two saves before it that show which files it needs."""
        earlier = self.entries[: self.entries.index(entry)] if entry else self.entries
        complete = [one for one in earlier if one.state is State.COMPLETE]
        return ([one for one in complete if one.has_all_ranks] or complete)[-2:]

    def _needed(self, entry: Entry) -> collections.Counter[str]:
        shapes = [
            listing.shape_of(one.written - _constant(one, entry)) for one in self._models(entry)
        ]
        return functools.reduce(operator.and_, shapes) if shapes else collections.Counter()

    def lacks_files(self, entry: Entry) -> bool:
        if self._needed(entry) - listing.shape_of(entry.written):
            return True
        # If no listing has told two saves apart, the second one may be unfinished.
        last = self._models(entry)[-1:]
        may_be_two = (
            last and last[0].path == entry.path and entry.last_step > entry.earliest_step + 1
        )
        return bool(may_be_two) and not _ends_alike(entry, last[0])

    def proves_itself(self, entry: Entry) -> bool:
        """Whether a save is complete although the ranks have not shown that. A file of an unknown
        format must have the size that such a file had before."""
        if listing.is_damaged(entry.files) or self.lacks_files(entry):
            return False
        models = self._models(entry)
        if entry.is_foreign or not models:
            return True
        needed = self._needed(entry)
        sizes = {(listing.kind_of(n), f.size) for one in models for n, f in one.files.items()}
        for name in entry.written:
            kind, file = listing.kind_of(name), entry.files[name]
            is_doubtful = file.content is Content.UNKNOWN and (kind, file.size) not in sizes
            if is_doubtful and kind in needed:
                return False
        return True

    def observe(
        self,
        now: float,
        paths: Collection[str],
        found: Mapping[str, Files],
        writing: Collection[str],
        ranks: Ranks,
    ) -> None:
        """``found`` has those of the existing ``paths`` that are not among the journal's older
        ones. A rank has a file of those in ``writing`` open."""
        self.journal.older.intersection_update(paths)
        changed = {path: files for path, files in found.items() if files != self.seen.get(path)}
        before, self.seen = self.seen, dict(found)
        step = ranks.tick // 2
        # During rank 0's backward pass, another rank may finish that step and begin its next save.
        due = (ranks.tick + 1) // 2 + 1
        for path in listing.by_age(changed):
            self._on_change(now, path, before.get(path, {}), ranks)
        for entry in self._open():
            if entry.path not in found and not entry.copy:  # a draft that has been renamed
                self.entries.remove(entry)
                continue
            is_busy = entry.changed == now or (entry.path in writing and not entry.has_ended)
            # A pause waits for the slower writers of the save that has just been seen.
            if is_busy and not (ranks.is_paused and entry.due == step):
                entry.due = due
            if is_busy:
                entry.changed = now
            has_no_steps = not ranks.tick and now - entry.changed >= _STALLED
            is_whole = self.is_in_place(entry) and not listing.is_damaged(entry.files)
            # Steps say nothing of a save in the background.
            is_shown = step > entry.step + 1 and self.proves_itself(entry)
            is_past = step >= entry.due and 0 not in ranks.lost  # its death closes its files
            has_gone_on = is_past or has_no_steps or is_shown
            if is_whole and entry.path not in writing and has_gone_on:
                self._judge(now, entry, ranks)
        if ranks.tick > 1 and self._completed_at == math.inf:  # the first interval begins
            self._completed_at = now
        self._tick = ranks.tick
        self._has_paused |= ranks.is_paused

    def _on_change(self, now: float, path: str, before: Files, ranks: Ranks) -> None:
        files = self.seen[path]
        fresh = {name for name, file in files.items() if before.get(name) != file}
        if not fresh:
            return
        self.has_news = True
        entry = self.latest(path)
        if entry is None or self._is_next_save(entry, fresh, ranks.tick // 2):
            if entry is not None:
                if entry.attempt == self.attempt and ranks.tick // 2 <= entry.last_step + 2:
                    fresh -= _take_last_files(entry, files, fresh)
                self._vouch_for(entry, ranks)
            entry = Entry(path, files, fresh, attempt=self.attempt, is_awaited=self._has_paused)
            entry.earliest_step, entry.step = self._tick // 2, ranks.tick // 2
            self.entries.append(entry)
        else:
            # A save that has ended still needs the files that have vanished.
            entry.files = {**entry.files, **files} if entry.has_ended else files
            if entry is not self.entries[-1] and entry.state is not State.OPEN:
                if entry.attempt == self.attempt and listing.has_data(fresh):
                    entry.written |= fresh  # its thread has finished just before the next save
                return
            entry.written = (entry.written | fresh) & entry.files.keys()
            if entry.attempt != self.attempt:  # such as the result of an evaluation
                return
            entry.state = State.OPEN
        entry.changed, entry.last_step, entry.has_ended = now, ranks.tick // 2, False

    def _is_next_save(self, entry: Entry, fresh: set[str], step: int) -> bool:
        """Otherwise, the same save goes on, or somebody has added a note to its folder."""
        if not entry.has_ended:
            is_later = step > entry.step + 1
            return is_later and is_overwritten_by(entry, self.seen[entry.path])
        if entry.state is State.UNUSABLE:
            return True
        own = entry.written if entry.state is State.OPEN else entry.files.keys()
        has_lost_files = not entry.files.keys() <= self.seen[entry.path].keys()
        is_exposed = self.overwrites and entry is self.entries[-1]
        return bool(fresh & own or has_lost_files) and (is_exposed or listing.has_data(fresh))

    def _vouch_for(self, entry: Entry, ranks: Ranks) -> None:
        """The script has gone on to its next save, so this one was meant to have fewer files."""
        is_own = entry.attempt == self.attempt and entry.state is State.OPEN
        if (
            is_own
            and (ranks.are_present or entry.has_all_ranks)
            and listing.has_data(entry.written)
        ):
            entry.state, entry.has_all_ranks = State.COMPLETE, True

    def _judge(self, now: float, entry: Entry, ranks: Ranks) -> None:
        """Call it once the ranks have gone on, and no file of the save is open or cut short."""
        if not entry.has_ended:
            entry.has_ended = True
            for earlier in self.entries[: self.entries.index(entry)]:
                if earlier.has_ended:
                    self._vouch_for(earlier, ranks)
        lacks_files = self.lacks_files(entry)
        if not ranks.are_present and _has_rank_files(entry, ranks.size):
            lacks_files = not self.proves_itself(entry)  # a rank may have died while it wrote
        if not ranks.are_present and not any(one.has_all_ranks for one in self._models(entry)):
            if not ranks.lost:
                return
            lacks_files |= listing.has_files_of_survivors(entry.files, ranks.size, ranks.lost)
        if lacks_files and now - entry.changed < self._quiet_time(entry):
            return
        if lacks_files and ranks.are_present and not listing.has_data(entry.written):
            return
        self.has_news = True
        if lacks_files and not ranks.are_present:
            entry.state = State.UNUSABLE
            return
        entry.state = State.COMPLETE
        entry.has_all_ranks |= ranks.are_present
        if entry is not self._completed and now > self._completed_at:
            self.interval = now - self._completed_at
        self._completed, self._completed_at = entry, now

    def _quiet_time(self, entry: Entry) -> float:
        """For which a save that lacks files must stay unchanged before it counts as ended."""
        models = self._models(entry)
        if self._needed(entry) - listing.shape_of(entry.files):
            return _STALLED
        times = [one.files[name].modified for one in models[-1:] for name in one.written]
        return min(_QUIET + 4 * (max(times, default=0) - min(times, default=0)) / 1e9, _STALLED)

    def answer(self, now: float, writing: Collection[str]) -> Answer:
        """Call it after ``observe()``. A restart is due if it would repeat no finished step, or
        one step if the checkpoint has appeared during that step. Only the pauses can tell such a
        checkpoint from one that was seen late."""
        step = self._tick // 2
        answer = Answer.RELEASE
        for entry in self.entries:
            oldest = step - 2 if entry.is_awaited else step - 1
            if entry.due != step or entry.earliest_step < oldest or not self.is_in_place(entry):
                continue
            # A thread may still add files to a folder, unless an earlier one shows what it needs.
            if entry.state is State.COMPLETE and entry is self.entries[-1]:
                if self._models(entry) or listing.is_sealed(entry.files):
                    return Answer.RESTART
            elif entry.state is State.OPEN:
                may_grow = entry.path in writing or now - entry.changed < self._quiet_time(entry)
                answer = Answer.HOLD if may_grow else answer
        return answer

    def to_keep(self, are_present: bool, kept: str) -> Entry | None:
        """The save that the launcher must protect from the script, which may overwrite it, or
        delete it after a save without some ranks. ``kept`` names the copy that exists."""
        complete = [one for one in self.entries if one.state is State.COMPLETE]
        # A folder of the survivors may lack something that its listing does not show.
        proven = [one for one in complete if one.has_all_ranks or "" in one.files]
        held = [one for one in complete if self.is_in_place(one) or (kept and one.copy == kept)]
        entry = next((one for one in reversed(held) if one in proven), held[-1] if held else None)
        keeps_previous = sum(map(self.is_in_place, proven[-2:])) == 2
        is_safe = are_present and keeps_previous and not self.overwrites and entry is complete[-1]
        return None if is_safe else entry

    def forget(self, kept: str) -> None:
        """Drops the oldest entries, except the one of the copy."""
        for entry in self.entries[:-DEPTH]:
            if not (kept and entry.copy == kept):
                self.entries.remove(entry)
                if self.latest(entry.path) is None and self.seen.pop(entry.path, None) is not None:
                    self.journal.older.add(entry.path)


def _has_rank_files(entry: Entry, size: int) -> bool:
    return listing.has_file_of_each_rank(entry.path, frozenset(entry.files), size)


def is_overwritten_by(entry: Entry, files: Files) -> bool:
    """Whether a file that the save had written has begun anew, and has not just grown."""
    pairs = ((entry.files[name], files[name]) for name in entry.written & files.keys())
    return any(
        old != new and (old.content is Content.WHOLE or new.size <= old.size) for old, new in pairs
    )


def _take_last_files(entry: Entry, files: Files, fresh: set[str]) -> set[str]:
    """One listing may show the end of a save in the background, and the beginning of the next."""
    began = min((files[name].modified for name in fresh & entry.written), default=0)
    last = {name for name in fresh - entry.written if files[name].modified < began}
    entry.files = {**entry.files, **{name: files[name] for name in last}}
    entry.written |= last
    return last


def _constant(earlier: Entry, entry: Entry) -> set[str]:
    """The settings that a script writes once. A save that wrote them again would have done so
    before the files that came after them last time."""
    times = [earlier.files[name].modified for name in entry.written & earlier.written]
    stale = (entry.files.keys() & earlier.written) - entry.written
    text = (name for name in stale if not listing.has_data([name]))
    return {name for name in text if earlier.files[name].modified < max(times, default=0)}


def _ends_alike(entry: Entry, earlier: Entry) -> bool:
    """Whether both saves have written the same file last. Ranks write theirs in any order."""
    names = [name for name in entry.written & earlier.written if not listing.is_of_rank(name)]

    def last_of(files: Files) -> set[str]:
        time = max(files[name].modified for name in names)
        return {name for name in names if files[name].modified == time}

    return not names or bool(last_of(entry.files) & last_of(earlier.files))
