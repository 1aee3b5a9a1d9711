"""Runs one rank's write of a checkpoint, on the training thread or in the background."""

import contextlib
import multiprocessing.util
import threading
import time
from collections.abc import Callable

from papilio._backend.runtime import _progress
from papilio._job.checkpoints.draft import Draft
from papilio._job.checkpoints.write_rules import Report, Stage

_LOOK = 0.1  # seconds


def _at_exit(action: Callable[[], None]) -> Callable[[], None]:
    """Returns what withdraws the action. Forked processes would skip a handler of ``atexit``."""
    return multiprocessing.util.Finalize(None, action, exitpriority=0).cancel


class Write:
    def __init__(self, draft: Draft, prune: Callable[[Callable[[], None]], None]) -> None:
        """``prune`` follows a complete checkpoint, and calls its argument as it advances."""
        self._draft = draft
        self._prune = prune
        self._report = Report(Stage.RUNNING)
        self._thread: threading.Thread | None = None
        self._advanced_at = time.monotonic()
        self._is_awaited = True
        self._is_cancelled = False

    def _advance(self) -> None:
        self._advanced_at = time.monotonic()
        if self._is_awaited:
            _progress.advance("writing a checkpoint")

    def _proceed(self) -> None:
        """A cancelled write must never finish, because the next save overwrites its memory."""
        if self._is_cancelled:
            raise RuntimeError("the job has given up this write")
        self._advance()

    def run(self) -> None:
        """A second call completes a checkpoint whose ranks have all written their parts."""
        try:
            if self._report.stage == Stage.WRITTEN:
                self._draft.complete(self._proceed)
            elif not self._draft.write(self._proceed):
                self._report = Report(Stage.WRITTEN)
                return
        except Exception as error:
            self._report = Report(Stage.FAILED, f"{type(error).__name__}: {error}")
            if self._is_cancelled:  # earlier, the other ranks' errors would hide this cause
                self._draft.discard(self._advance)
            return
        except BaseException:
            self._draft.discard(self._advance)
            raise
        self._report = Report(Stage.COMPLETE)
        self._prune(self._advance)

    def start(self, limit: float, on_failure: Callable[[str], None]) -> None:
        """Runs in the background. It fails when it has not advanced for ``limit`` seconds."""
        self._limit = limit
        self._on_failure = on_failure
        self._advance()
        self._is_awaited = False
        self._forget_exit = _at_exit(self.wait)
        thread = threading.Thread(target=self._run_alone, name="papilio-checkpoint", daemon=True)
        with contextlib.suppress(RuntimeError):  # report() tells of a thread that does not run
            thread.start()
        self._thread = thread

    def _run_alone(self) -> None:
        self.run()
        if self._report.stage == Stage.FAILED and not self._is_cancelled:
            self._on_failure(self._report.why)
        self._forget_exit()

    def report(self) -> Report:
        if self._thread is None or self._is_cancelled:
            return self._report
        why = "its thread has ended"
        if self._thread.is_alive():
            if time.monotonic() - self._advanced_at <= self._limit:
                return Report(Stage.RUNNING)
            why = f"the disk has not answered for {self._limit:g} s; see busy_timeout"
        if self._report.stage == Stage.RUNNING:
            self.cancel(why)
            self._on_failure(why)
        return self._report

    def wait(self) -> None:
        """Returns when the write has ended or no longer advances."""
        self._is_awaited = True
        try:
            while self._thread and self.report().stage == Stage.RUNNING:
                self._thread.join(_LOOK)
        finally:
            self._is_awaited = self._thread is None

    def cancel(self, why: str) -> None:
        """The last rank of the replica that stops writing removes the files."""
        if self._is_cancelled:
            return
        self._is_cancelled = True
        if self._report.stage != Stage.RUNNING:
            self._is_awaited = True
            self._draft.discard(self._advance)
        self._report = Report(Stage.FAILED, why)
