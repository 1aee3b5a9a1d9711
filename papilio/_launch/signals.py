"""The signals that the launcher receives."""

import contextlib
import os
import signal
import time
from collections.abc import Iterator

NOTICES = (signal.SIGUSR1, signal.SIGUSR2)  # schedulers announce a time limit with these
_HANGUPS = (signal.SIGHUP, signal.SIGQUIT)
_REPEAT = 1.0  # seconds in which a scheduler and a batch script may deliver the same signal
# A wrapper such as `timeout` passes on the Ctrl-C that the terminal has delivered too.
_REPEAT_OF_CTRL_C = 0.25


def for_ranks(stop: int) -> int:
    """Scripts save their work on SIGTERM, and few of them handle SIGHUP or SIGQUIT."""
    return signal.SIGTERM if stop in _HANGUPS else stop


@contextlib.contextmanager
def notices_ignored() -> Iterator[None]:
    """For the time in which the launcher has no ranks to pass them on to."""
    before = {number: signal.signal(number, signal.SIG_IGN) for number in NOTICES}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


class Signals:
    def __init__(self) -> None:
        self.stops: list[int] = []  # the requests to stop so far
        self.notices: list[int] = []  # that have not been forwarded yet
        self._received: dict[int, float] = {}

    def _on_signal(self, number: int, _: object) -> None:
        now = time.monotonic()
        window = _REPEAT_OF_CTRL_C if number == signal.SIGINT else _REPEAT
        if now < self._received.get(for_ranks(number), -window) + window:
            return
        self._received[for_ranks(number)] = now
        (self.notices if number in NOTICES else self.stops).append(number)

    @contextlib.contextmanager
    def caught(self) -> Iterator[int]:
        """Yields a descriptor that becomes readable at each signal, and when a child ends."""
        numbers = [signal.SIGINT, signal.SIGTERM, *NOTICES]
        numbers += [one for one in _HANGUPS if signal.getsignal(one) != signal.SIG_IGN]  # nohup
        reader, writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        before = {number: signal.signal(number, self._on_signal) for number in numbers}
        before[signal.SIGCHLD] = signal.signal(signal.SIGCHLD, lambda *_: None)
        wakeup = signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
        try:
            yield reader
        finally:
            signal.set_wakeup_fd(wakeup)
            for number, handler in before.items():
                signal.signal(number, handler)
            os.close(reader)
            os.close(writer)
