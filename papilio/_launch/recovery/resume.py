"""Decides from which checkpoint the ranks start. The rules are pure.

A new launcher first brings the journal up to date, and then applies a running one's rules.
"""

from collections.abc import Mapping
from typing import NamedTuple

from papilio._launch.recovery import listing
from papilio._launch.recovery.catalog import DEPTH, Catalog, is_overwritten_by
from papilio._launch.recovery.journal import Entry, Journal, State
from papilio._launch.recovery.listing import Files

_FAILURES = 2  # of starts in a row; a single one may have any other cause


class Refusal(Exception):
    """A start could harm the checkpoints; the text says why and what to do."""


class Choice(NamedTuple):
    entry: Entry | None
    is_copy: bool  # only the launcher's copy has its files
    passed_over: list[Entry]  # newer saves that are at their paths


def open_catalog(journal: Journal, found: Mapping[str, Files]) -> Catalog:
    """``found`` has all checkpoints that exist. Raises Refusal."""
    catalog = Catalog(journal)
    journal.older.intersection_update(found)
    found = {path: files for path, files in found.items() if path not in journal.older}
    catalog.seen = dict(found)
    known = {entry.path: entry for entry in journal.entries}
    fresh = {path: _fresh(files, known.get(path)) for path, files in found.items()}
    # Tools that copy a whole folder give all of its files new times.
    both = known.keys() & found.keys()
    is_copied = len(both) > 1 and all(
        fresh[path] == found[path].keys() and _sizes(found[path]) == _sizes(known[path].files)
        for path in both
    )
    new = {path: files for path, files in found.items() if files and path not in known}
    for path in both:
        entry, files = known[path], found[path]
        is_last = entry is journal.entries[-1]
        is_rewritten = listing.shape_of(fresh[path]) >= listing.shape_of(entry.written)
        if not fresh[path]:
            continue
        if is_copied:
            entry.files = files
        elif is_last and entry.state is State.OPEN and not is_overwritten_by(entry, files):
            entry.files, entry.written = files, (entry.written | fresh[path]) & files.keys()
        elif is_rewritten or _is_cut(catalog, entry, fresh[path]):
            new[path] = files
        else:  # it still needs the files that have vanished
            entry.files = {**entry.files, **files}
    if not journal.entries and (pair := listing.contradiction(new)):
        raise Refusal(
            f"{pair[0]} has the highest number, but {pair[1]} was written later, so it is unclear "
            "where to resume; remove the checkpoints that do not belong to this run, or `touch` "
            f"the files of {pair[0]} to resume from there"
        )
    _append(catalog, new, fresh)
    return catalog


def _fresh(files: Files, entry: Entry | None) -> set[str]:
    return {name for name, file in files.items() if entry is None or entry.files.get(name) != file}


def _sizes(files: Files) -> dict[str, int]:
    return {name: file.size for name, file in files.items()}


def _is_cut(catalog: Catalog, entry: Entry, fresh: set[str]) -> bool:
    """Whether a save over that one may have begun when the launcher died."""
    has_lost_files = not entry.files.keys() <= catalog.seen[entry.path].keys()
    is_touched = bool(fresh & entry.files.keys()) or has_lost_files
    is_exposed = catalog.overwrites or entry.state is not State.COMPLETE or listing.has_data(fresh)
    return is_touched and is_exposed and not catalog.journal.is_closed


def _append(catalog: Catalog, new: Mapping[str, Files], fresh: Mapping[str, set[str]]) -> None:
    journal = catalog.journal
    paths = listing.by_age(new)
    if len(journal.entries) > 1 and catalog.overwrites:  # the numbers name slots
        paths.sort(key=lambda path: listing.time_of(new[path]))
    complete = [entry.path for entry in journal.entries if entry.state is State.COMPLETE]
    numbers = list(map(listing.numbers_of, complete))
    if len(numbers) > 1 and all(a < b for a, b in zip(numbers, numbers[1:], strict=False)):
        # Somebody has fetched an old checkpoint from an archive.
        is_old = {p for p in paths if not catalog.latest(p) and listing.numbers_of(p) < numbers[-1]}
        if complete[-1] in catalog.seen and journal.is_closed:
            journal.older |= is_old
            paths = [path for path in paths if path not in is_old]
    journal.older.update(path for path in paths[:-DEPTH] if not catalog.latest(path))
    paths = paths[-DEPTH:]
    for path, successor in zip(paths, [*paths[1:], None], strict=False):
        written = fresh[path]
        if successor is not None:  # what was added after the next save is no part of this one
            limit = min(file.modified for file in new[successor].values())
            written = {name for name in written if new[path][name].modified <= limit} or written
        entry = Entry(path, new[path], written, is_foreign=journal.is_closed)
        entry.last_step = 0 if entry.is_foreign else 2  # nobody has watched it
        journal.entries.append(entry)
        if entry.is_foreign and catalog.proves_itself(entry):
            entry.state, entry.has_all_ranks = State.COMPLETE, True
    catalog.seen = {path: files for path, files in catalog.seen.items() if catalog.latest(path)}


def choose(catalog: Catalog, kept: str, copy: Files) -> Choice:
    """Call it while no rank runs. ``copy`` has the files of the copy that is named ``kept``."""
    usable: list[tuple[Entry, bool]] = []
    for entry in catalog.entries:
        if entry.state is State.UNUSABLE:
            continue
        is_complete = entry.state is State.COMPLETE and not listing.is_damaged(entry.files)
        if catalog.is_in_place(entry) and (is_complete or catalog.proves_itself(entry)):
            usable.append((entry, False))
        elif is_complete and entry.copy == kept and _has_data_of(copy, entry):
            usable.append((entry, True))
    trusted = [pair for pair in usable if pair[0].failures < _FAILURES] or usable
    chosen, is_copy = trusted[-1] if trusted else (None, False)
    newer = catalog.entries[catalog.entries.index(chosen) + 1 if chosen else 0 :]
    there = [one for one in newer if catalog.latest(one.path) is one and catalog.seen.get(one.path)]
    return Choice(chosen, is_copy, there)


def _has_data_of(copy: Files, entry: Entry) -> bool:
    data = {name: size for name, size in _sizes(entry.files).items() if listing.has_data([name])}
    return not listing.is_damaged(copy) and data.items() <= _sizes(copy).items()


def accept(choice: Choice) -> None:
    """The ranks start from that choice, so the saves after it belong to no continuation."""
    for entry in choice.passed_over:
        if entry.failures < _FAILURES:
            entry.state, entry.attempt = State.UNUSABLE, 0


def on_failed_start(catalog: Catalog, entry: Entry) -> None:
    """An error has ended a rank before its first step. If the ranks fail alike on an older
    checkpoint, the newer one was not to blame."""
    for newer in catalog.entries[catalog.entries.index(entry) + 1 :]:
        newer.failures = 0
    if not entry.has_all_ranks:
        entry.failures += 1
    catalog.has_news = True


def on_resumed(catalog: Catalog, entry: Entry) -> None:
    """All ranks have made a step from that checkpoint."""
    entry.state, entry.has_all_ranks, entry.failures = State.COMPLETE, True, 0
    for newer in catalog.entries[catalog.entries.index(entry) + 1 :]:
        if newer.failures:
            newer.state, newer.attempt = State.UNUSABLE, 0
    catalog.has_news = True
