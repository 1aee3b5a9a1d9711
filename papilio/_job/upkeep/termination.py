"""Turns SIGTERM into a request to leave the job at the end of a step."""

import contextlib
import os
import signal
import sys
from collections.abc import Callable, Iterator
from typing import NoReturn

from torch.utils.data._utils import signal_handling

from papilio import _native

EXIT_STATUS = 128 + signal.SIGTERM


def _die() -> None:
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.raise_signal(signal.SIGTERM)
    os._exit(EXIT_STATUS)  # the first process of a container ignores that signal


class Termination:
    def __init__(self, is_joined: Callable[[], bool]) -> None:
        self.is_requested = False
        self.has_left = False
        self.close_job: Callable[[], None] = lambda: None
        self.is_writing: Callable[[], bool] = lambda: False  # a checkpoint in the background
        self.finish_write: Callable[[], None] = lambda: None
        self._is_joined = is_joined
        self._is_in_loop = False

    def __call__(self, *_: object) -> None:
        """The handler. A repeated signal is normal, because schedulers and launchers both send."""
        is_first = not self.is_requested
        self.is_requested = True
        if is_first and not (self._is_in_loop and self._is_joined()):
            self.finish_write()
            _die()

    @contextlib.contextmanager
    def caught(self) -> Iterator[None]:
        """A handler of the script has precedence, whether it is installed earlier or later."""
        self._is_in_loop = True
        handler = signal.getsignal(signal.SIGTERM)
        if isinstance(handler, Termination):  # of an earlier loop or job
            self.is_requested |= handler.is_requested and not handler.has_left
        if handler == signal.SIG_DFL or isinstance(handler, Termination):
            with contextlib.suppress(ValueError):  # only the main thread may install one
                signal.signal(signal.SIGTERM, self)
        try:
            yield
        finally:
            if not sys.is_finalizing():
                self.release()

    def release(self) -> None:
        self._is_in_loop = False
        is_needed = self.is_requested or self.is_writing()
        if signal.getsignal(signal.SIGTERM) is self and not is_needed:
            with contextlib.suppress(ValueError):
                signal.signal(signal.SIGTERM, signal.SIG_DFL)

    def exit(self) -> NoReturn:
        self.is_requested = True
        self.has_left = True
        self.close_job()
        raise SystemExit(EXIT_STATUS)


def _after_fork() -> None:
    if isinstance(signal.getsignal(signal.SIGTERM), Termination):
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
    if not _native.load.cache_info().currsize:
        return
    set_handlers = signal_handling._set_worker_signal_handlers

    def set_worker_handlers() -> None:
        """SLURM signals all processes, but a rank needs its loader's workers for its last step."""
        set_handlers()
        _native.load().ignore_foreign_sigterm()

    signal_handling._set_worker_signal_handlers = set_worker_handlers  # type: ignore[assignment]


os.register_at_fork(after_in_child=_after_fork)
