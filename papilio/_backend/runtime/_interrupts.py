"""Ctrl-C is how a member leaves a job with invitations, so it is neither an error nor lost."""

import _thread
import sys
import threading
from typing import Any

from papilio._log import logger

_DELAY = 0.05  # seconds, in which the main thread leaves the destructor


def install() -> None:
    report, report_ignored = sys.excepthook, sys.unraisablehook

    def on_exception(kind: type[BaseException], error: BaseException, traceback: Any) -> None:
        if issubclass(kind, KeyboardInterrupt):
            logger.warning("papilio: this rank has left the job after Ctrl-C")
        else:
            report(kind, error, traceback)

    def on_ignored(ignored: Any) -> None:
        """Python drops an exception in a destructor, such as that of a loader's iterator."""
        if issubclass(ignored.exc_type, KeyboardInterrupt) and threading.main_thread().is_alive():
            threading.Timer(_DELAY, _thread.interrupt_main).start()
        else:
            report_ignored(ignored)

    sys.excepthook, sys.unraisablehook = on_exception, on_ignored
