"""Follows the checkpoints that a script writes, on the node of rank 0."""

import math
import os
import time
from collections.abc import Collection

from papilio._backend.runtime._status import CannotStart
from papilio._backend.runtime._step_table import StepTable
from papilio._launch.output import say
from papilio._launch.recovery import files
from papilio._launch.recovery.catalog import Answer, Catalog, Choice, Files, modified
from papilio._launch.recovery.copies import Copier, copy_of, set_aside

_SHORTEST_POLL = 0.01  # seconds
_SCAN = 1.0  # seconds
_SHARE_OF_TIME = 0.02  # that looking at the files may take, unless rank 0 has paused


class Watcher:
    def __init__(self, pattern: str, table: StepTable) -> None:
        self.next_look = 0.0
        self._pattern = pattern
        self._table = table
        self._copier = Copier()
        self._copied: Files = {}  # the newest checkpoint that has been considered for a copy
        self._of_survivors: set[str] = set()  # the checkpoints that were saved without some ranks
        self._tick = -1
        self._next_scan = 0.0
        found = files.find(pattern)
        copies = {path: files.files_of(str(copy_of(path))) for path in found}
        copies = {path: copy for path, copy in copies.items() if copy}
        self._copier.original = max(copies, key=lambda path: modified(copies[path]), default=None)
        self._catalog = Catalog(found, copies)

    @property
    def interval(self) -> float:
        """The seconds between the last two checkpoints, or 0."""
        return self._catalog.interval

    @property
    def is_saving(self) -> bool:
        return self._catalog.is_saving(time.monotonic())

    @property
    def time_to_next(self) -> float:
        return self._catalog.next_expected - time.monotonic()

    def follow_save(self, pids: Collection[int]) -> None:
        """Keeps ``is_saving`` current while no step ends."""
        began = time.monotonic()
        if began >= self._next_scan:
            self._observe(pids, self._table.is_paused)
            self._next_scan = began + max(_SCAN, (time.monotonic() - began) / _SHARE_OF_TIME)

    def look(self, pids: Collection[int], all_present: bool) -> bool:
        """Returns True if rank 0 has paused at the first step after a complete checkpoint."""
        began = time.monotonic()
        is_paused = self._table.is_paused
        if not is_paused and began < self.next_look:
            return False
        answer = Answer.RELEASE
        if is_paused or self._table.tick(0) != self._tick or self._catalog.has_unconfirmed:
            writing = self._observe(pids, is_paused)
            answer = self._catalog.answer(time.monotonic(), writing)
        if answer is not Answer.RESTART:
            self._keep_copy(all_present)
        ended = time.monotonic()
        self.next_look = ended + max(_SHORTEST_POLL, (ended - began) / _SHARE_OF_TIME)
        if is_paused and (answer is Answer.RELEASE or not self._table.wants_pauses):
            self._table.release()
            return False
        return is_paused and answer is Answer.RESTART

    def _observe(self, pids: Collection[int], is_paused: bool) -> set[str]:
        found = files.find(self._pattern)
        writing = files.being_written(found, pids) if self._catalog.has_unconfirmed else set()
        self._tick = self._table.tick(0)
        self._catalog.observe(time.monotonic(), found, writing, self._tick, is_paused)
        return writing

    def _keep_copy(self, all_present: bool) -> None:
        """A script that keeps its previous checkpoint will not destroy the newest one either."""
        catalog = self._catalog
        if catalog.newest is None or catalog.newest_files == self._copied or self._copier.is_busy:
            return
        # A resume may need a file of each rank, which survivors cannot write.
        is_proven = "" in catalog.newest_files or (all_present and self._tick > 1)
        if not is_proven and self._copier.original is not None:
            return
        self._copied = catalog.newest_files
        if catalog.previous in (None, catalog.newest) or not os.path.exists(catalog.previous or ""):
            self._copier.start(catalog.newest, self._copied)
        else:
            self._copier.discard()

    def settle(self, first_loss: float = math.inf, failed_to_resume: bool = False) -> Choice:
        """Call it while no rank runs. The newest complete checkpoint is then the newest match of
        the pattern, as a script that finds it by itself expects. Raises CannotStart.

        ``first_loss`` is the step after which the ranks that have just ended lacked one of theirs.
        """
        self._copier.wait()
        try:
            self._observe((), is_paused=False)
            earlier = self._of_survivors if failed_to_resume else set()
            self._of_survivors = earlier | self._catalog.saved_after(first_loss)
            if failed_to_resume:
                self._give_up_those_of_survivors()
            choice = self._catalog.choose()
            for path in choice.incomplete:
                say(f"{path} is incomplete, and has been moved to {set_aside(path)}")
            choice = self._restore_copy(choice)
        except OSError as error:
            raise CannotStart(
                f"an incomplete checkpoint cannot be replaced ({error}); move it away by hand"
            ) from None
        found = files.find(self._pattern)
        self._catalog = Catalog(found, {}, trusted=choice.path)
        self._copied = {} if self._copier.original is None else self._copy_files()
        return choice

    def _give_up_those_of_survivors(self) -> None:
        """The script may need a file of each rank. They stay if there is no other checkpoint."""
        found = files.find(self._pattern).keys()
        if self._copier.original is None and found <= self._of_survivors:
            return
        for path in sorted(found & self._of_survivors):
            say(f"the script cannot resume from {path}, which has been moved to {set_aside(path)}")
        self._observe((), is_paused=False)

    def _copy_files(self) -> Files:
        return files.files_of(str(copy_of(self._copier.original or "")))

    def _restore_copy(self, choice: Choice) -> Choice:
        original = self._copier.original
        if original is None or os.path.exists(original):
            return choice
        if choice.path and modified(files.files_of(choice.path)) > modified(self._copy_files()):
            return choice
        self._copier.restore()
        say(f"{original} has been restored from a copy of its last complete version")
        return choice._replace(path=original, step=0)

    def discard_copy(self) -> None:
        self._copier.wait()
        self._copier.discard()
