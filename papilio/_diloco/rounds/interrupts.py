"""Turns Ctrl-C into a request to leave at the end of a step, for ranks that divide a model.

KeyboardInterrupt could leave them in different collectives, from which they cannot save.
"""

import contextlib
import os
import signal
from collections.abc import Callable
from typing import Any, NoReturn

from papilio._job.upkeep.termination import Termination


class DelayedInterrupt:
    def __init__(self, termination: Termination, is_training: Callable[[], bool]) -> None:
        self.is_pending = False
        self._termination = termination
        self._is_training = is_training
        self._pid = os.getpid()
        # A handler of the script has precedence, and only the main thread may install one.
        if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            with contextlib.suppress(ValueError):
                signal.signal(signal.SIGINT, self)

    def __call__(self, *_: Any) -> None:
        """A second Ctrl-C takes effect at once. The last step needs the loader's workers."""
        if self.is_pending or not (os.getpid() != self._pid or self._is_training()):
            self.deliver()
        self.is_pending = True
        self._termination.is_requested = True

    def deliver(self) -> NoReturn:
        """The script may catch the exception, and train on."""
        self._termination.is_requested &= not self.is_pending
        self.is_pending = False
        raise KeyboardInterrupt

    def close(self) -> None:
        if signal.getsignal(signal.SIGINT) is self:
            with contextlib.suppress(ValueError):
                signal.signal(signal.SIGINT, signal.default_int_handler)
