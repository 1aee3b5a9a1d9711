"""The one thread that ends this process when its training thread cannot.

That thread may hang in the script, or wait in NCCL for a rank that has died. Each cause has a
check, which the supervisor calls regularly.
"""

import contextlib
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable
from types import FrameType
from typing import NoReturn

from papilio._log import logger

LOOK = 0.25  # seconds between two calls of a check

# It returns the message with which the process must end, or None. It must not block for long.
Check = Callable[[], str | None]


def _format(innermost: FrameType) -> str:
    calls = traceback.extract_stack(innermost)
    return "".join(traceback.format_list([c for c in calls if c.filename != threading.__file__]))


def stacks() -> str:
    """Formats the Python stacks of the other threads, with that of the main thread last."""
    frames = sys._current_frames()
    threads = sorted(threading.enumerate(), key=lambda thread: thread is threading.main_thread())
    return "".join(
        f"Thread {thread.name}:\n{_format(frames[thread.ident])}"
        for thread in threads
        if thread.ident in frames and thread is not threading.current_thread()
    ).rstrip()


def _exit(message: str) -> NoReturn:
    # The thread that hangs may hold the lock of a log handler.
    writer = threading.Thread(target=logger.error, args=[message], daemon=True)
    with contextlib.suppress(RuntimeError):  # the interpreter is shutting down
        writer.start()
        writer.join(8 * LOOK)
    os._exit(1)


class _Supervisor:
    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._checks: list[Check] = []
        self._lock = threading.Lock()  # of the list and of _is_running
        self._calling = threading.RLock()
        self._is_running = False

    def add(self, check: Check) -> None:
        with self._lock:
            self._checks.append(check)
            if not self._is_running:
                self._is_running = True
                threading.Thread(target=self._run, name="papilio-supervisor", daemon=True).start()

    def remove(self, check: Check) -> None:
        """Waits briefly for a call that is under way. A check may remove itself."""
        with self._lock, contextlib.suppress(ValueError):
            self._checks.remove(check)
        if self._calling.acquire(timeout=8 * LOOK):
            self._calling.release()

    def _run(self) -> None:
        while True:
            time.sleep(LOOK)
            with self._lock:
                if not self._checks:
                    self._is_running = False
                    return
            self._look()

    def _look(self) -> None:
        for check in list(self._checks):
            # A RuntimeError says that a group is changing its members, or that the store is away.
            with self._calling, contextlib.suppress(RuntimeError):
                if check in self._checks and (message := check()):
                    _exit(message)


_supervisor = _Supervisor()
os.register_at_fork(after_in_child=_supervisor.reset)
add = _supervisor.add
remove = _supervisor.remove
