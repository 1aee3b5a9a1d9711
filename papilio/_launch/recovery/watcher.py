"""Applies the rules for a script's checkpoints to its files, on the node of rank 0."""

from collections.abc import Callable, Collection

from papilio._launch.recovery import journal, listing, resume
from papilio._launch.recovery.catalog import Answer, Catalog, Ranks
from papilio._launch.recovery.disk import Disk
from papilio._launch.recovery.journal import Entry, Journal, State
from papilio._launch.recovery.resume import Choice, Refusal


class Watcher:
    """``prepare()`` comes first. It and ``look()`` raise Refusal."""

    def __init__(
        self, pattern: str, disk: Disk, names_checkpoint: bool, say: Callable[[str], None]
    ) -> None:
        """Without ``names_checkpoint``, the script takes the newest match that it finds."""
        self.catalog = Catalog(Journal())
        self.resumed: Entry | None = None  # from which the ranks have started
        self._pattern = pattern
        self._disk = disk
        self._names_checkpoint = names_checkpoint
        self._say = say
        self._has_begun = False
        self._has_folder = False
        self._looked_at = 0.0
        self._writing: set[str] = set()  # the checkpoints of which a rank had a file open
        self._awaits_step = False  # the first one of all ranks, after a resume
        self._copied: listing.Files = {}  # the files of the latest attempt at a copy

    @property
    def is_copying(self) -> bool:
        return self._disk.is_busy

    def _open(self) -> None:
        disk = self._disk
        disk.require_ownership()
        found = {path: disk.files_of(path) for path in disk.paths()}
        if not (any(found.values()) or disk.has_journal()):
            return
        known = self._claim()
        copies = [one for one in known.entries if disk.files_of(disk.copy_of(one.copy, one.path))]
        if copies and not (known.is_closed or any(found.values())):
            path = copies[-1].path
            raise Refusal(
                f"{path} has vanished, but the previous launcher has left a copy of it; move "
                f"{disk.copy_of(copies[-1].copy, path)} there to resume, or delete {disk.folder} "
                "to train from the beginning"
            )
        has_survivor = any(found.get(entry.path) for entry in known.entries)
        if not (has_survivor or copies) or not any(found.values()):
            known = Journal()
        self.catalog = catalog = resume.open_catalog(known, found)
        for entry in filter(catalog.entries.__contains__, copies[-1:]):
            # Whoever deletes the newest checkpoints wants to go back to an older one.
            later = catalog.entries[catalog.entries.index(entry) :]
            if any(catalog.seen.get(one.path) for one in later):
                disk.kept = entry.copy

    def require_ownership(self) -> None:
        """Raises Superseded."""
        if self._has_begun:
            self._disk.require_ownership()

    def _claim(self) -> Journal:
        text = self._disk.claim()
        self._has_folder = True
        try:
            return Journal() if text is None else journal.decode(text)
        except ValueError as error:
            self._say(f"the journal in {self._disk.folder} is ignored, because {error}")
            return Journal()

    def _observe(self, now: float, pids: Collection[int], ranks: Callable[[], Ranks]) -> None:
        catalog, disk = self.catalog, self._disk
        paths = disk.paths()
        found = {path: disk.files_of(path) for path in paths if path not in catalog.journal.older}
        if pids:  # a file that was open when its writer died is not finished
            is_busy = catalog.has_open or found != catalog.seen
            self._writing = disk.being_written(found, pids) if is_busy else set()
        if not self._has_folder and any(found.values()):
            self._claim()
        catalog.observe(now, paths, found, self._writing, ranks())
        catalog.forget(disk.kept)

    def _record(self) -> None:
        if self.catalog.has_news and self._has_folder:
            self.catalog.has_news = False
            self._disk.write_journal(journal.encode(self.catalog.journal))

    def look(self, now: float, pids: Collection[int], ranks: Callable[[], Ranks]) -> Answer:
        self._looked_at = now
        self._observe(now, pids, ranks)
        seen = ranks()
        if self.resumed and self._awaits_step and seen.tick > 1 and seen.are_present:
            self._awaits_step = False
            if self.resumed in self.catalog.entries:
                resume.on_resumed(self.catalog, self.resumed)
        answer = self.catalog.answer(now, self._writing)
        if answer is not Answer.RESTART or not seen.is_paused:
            self.protect(seen.are_present)
        self._record()
        return answer

    def protect(self, are_present: bool) -> None:
        """Keeps the checkpoint that the script could destroy."""
        catalog, disk = self.catalog, self._disk
        if disk.is_busy or not self._has_folder:
            return
        entry = catalog.to_keep(are_present, disk.kept)
        if entry is None and disk.kept and not self._awaits_step:
            self._copied = {}
            disk.discard()
        elif entry and entry.files != self._copied and catalog.is_in_place(entry):
            self._copied = entry.files
            entry.copy = disk.new_name()
            catalog.has_news = True
            self._record()
            disk.keep(entry.path, entry.files, entry.copy, by_links=not catalog.overwrites)

    def _choose(self) -> Choice:
        disk = self._disk
        disk.wait()
        owners = [entry for entry in self.catalog.entries if disk.kept and entry.copy == disk.kept]
        copy = disk.files_of(disk.copy_of(disk.kept, owners[0].path)) if owners else {}
        self._copied = owners[0].files if owners else {}
        return resume.choose(self.catalog, disk.kept, copy)

    def prepare(
        self, attempt: int, ranks: Ranks, steps: int, has_failed_at_start: bool
    ) -> str | None:
        """Returns the path from which that attempt resumes. Call it while no rank runs. The other
        arguments describe the end of the previous attempt, which has made so many ``steps``."""
        if self._has_begun:
            self._note_end(ranks, has_failed_at_start)
        else:
            self._open()
        self._has_begun = True
        choice = self._choose()
        if choice.entry is None:
            self._require_no_progress(choice, steps)
        try:
            path = self._arrange(choice)
        except OSError as error:
            raise Refusal(
                f"an incomplete checkpoint cannot be replaced ({error}); move it away by hand"
            ) from None
        self.resumed, self._awaits_step = choice.entry, choice.entry is not None
        self.catalog.begin(attempt)
        self.catalog.journal.is_closed = False
        self._record()
        self.protect(are_present=True)
        return path

    def _note_end(self, ranks: Ranks, has_failed_at_start: bool) -> None:
        self._disk.wait()
        # The time since the last look does not show that a save has ended by itself.
        self._observe(self._looked_at + 0.001, (), lambda: ranks)
        if self.resumed in self.catalog.entries and has_failed_at_start:
            resume.on_failed_start(self.catalog, self.resumed)

    def _require_no_progress(self, choice: Choice, steps: int) -> None:
        if paths := sorted(self.catalog.journal.older) + [one.path for one in choice.passed_over]:
            raise Refusal(
                f"{paths[-1]} is incomplete, and there is no complete checkpoint; delete what "
                f"matches {self._pattern} to train from the beginning, or delete "
                f"{self._disk.folder} if that checkpoint is whole"
            )
        if steps:
            raise Refusal(
                f"the ranks have made {steps} steps, but no checkpoint matches {self._pattern}, so "
                "a restart would begin at step 0; correct --checkpoints, or run the same command "
                "again if the script had not saved yet"
            )

    def _arrange(self, choice: Choice) -> str | None:
        chosen, catalog, disk = choice.entry, self.catalog, self._disk
        if chosen is None:
            return None
        path = chosen.path
        if choice.is_copy and self._names_checkpoint and catalog.seen.get(path):
            path = disk.copy_of(disk.kept, path)
            self._say(f"{chosen.path} is incomplete, but there is a copy of its last whole version")
        elif choice.is_copy:
            self._restore(chosen)
        for entry in choice.passed_over:
            why = "is incomplete"
            if entry.failures:
                why = "is passed over, because the script has failed to resume from it twice"
            # The script would fail to create a folder that its interrupted save has left.
            is_debris = "" not in entry.files and not (entry.is_foreign or entry.failures)
            if entry.path != chosen.path and (is_debris or not self._names_checkpoint):
                self._set_aside(entry.path, why)
            elif entry.path != chosen.path:
                self._say(f"{entry.path} {why}")
        for other in set(disk.paths()) - catalog.journal.older:
            is_newer = listing.numbers_of(other) > listing.numbers_of(chosen.path)
            is_alike = (
                listing.kind_of(other) == listing.kind_of(chosen.path) and other != chosen.path
            )
            if is_alike and (is_newer or not self._names_checkpoint) and not disk.files_of(other):
                self._set_aside(other, "is empty")
        resume.accept(choice)
        self._say(f"the ranks resume from {path}")
        return path

    def _set_aside(self, path: str, why: str) -> None:
        self._say(f"{path} {why}, and has been moved to {self._disk.set_aside(path)}")
        self.catalog.seen.pop(path, None)

    def _restore(self, entry: Entry) -> None:
        catalog, disk = self.catalog, self._disk
        if aside := disk.restore(entry.path):
            self._say(f"{entry.path} is incomplete, and has been moved to {aside}")
        self._say(f"{entry.path} has been restored from a copy of its last whole version")
        entry.files = catalog.seen[entry.path] = disk.files_of(entry.path)
        entry.written &= entry.files.keys()
        later = catalog.entries[catalog.entries.index(entry) + 1 :]
        catalog.entries[:] = [e for e in catalog.entries if e not in later or e.path != entry.path]
        catalog.has_news = True
        self._record()
        self._copied = {}
        disk.discard()  # it shares its files with the original now

    def finish(self, ranks: Ranks, status: int, has_failed_at_start: bool, is_quiet: bool) -> None:
        """``is_quiet`` says that the ranks of all nodes have ended."""
        catalog, disk = self.catalog, self._disk
        if not self._has_begun:
            return
        try:
            self._note_end(ranks, has_failed_at_start)
            if not self._has_folder:
                return
            choice = self._choose()
            has_saved = any(entry.attempt == catalog.attempt for entry in catalog.entries)
            is_copy = choice.is_copy and not (status == 0 and has_saved)
            if (
                choice.entry
                and is_copy
                and (status == 0 or not catalog.seen.get(choice.entry.path))
            ):
                self._restore(choice.entry)
            elif choice.entry and is_copy:
                path = choice.entry.path
                self._say(f"the last whole version of {path} is {disk.copy_of(disk.kept, path)}")
            is_proven = choice.entry and choice.entry.has_all_ranks and not choice.is_copy
            if status == 0 or (is_quiet and is_proven):
                disk.discard()
        except (OSError, Refusal) as error:
            return self._say(f"the copy of the last checkpoint stays where it is: {error}")
        catalog.journal.is_closed, catalog.has_news = is_quiet, True
        self._record()
        has_debris = any(e.state is State.UNUSABLE for e in choice.passed_over)
        disk.close(removes_journal=status == 0 and not has_debris)

    def close(self) -> None:
        if self._has_folder:
            self._disk.close(removes_journal=False)
