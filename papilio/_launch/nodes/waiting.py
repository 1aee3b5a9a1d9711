"""A launcher's wait for other nodes at its start."""

import time

from papilio._backend.runtime._status import CannotStart
from papilio._launch import clock
from papilio._launch.output import say

_POLL = 0.05  # seconds, like the one below
_SILENCE = 10.0  # before the launcher says what it waits for


class Wait:
    def __init__(self, timeout: float) -> None:
        self._timeout = timeout
        self._began = clock.now()
        self._has_said = False

    def renew(self) -> None:
        self._began = clock.now()

    @property
    def seconds(self) -> float:
        return clock.now() - self._began

    def pause(self, awaited: str, seconds: float = _POLL) -> None:
        """Raises CannotStart after the timeout."""
        if self.seconds > self._timeout:
            raise CannotStart(
                f"timed out after {self._timeout:g} s of waiting for {awaited}; start all nodes "
                "with the same address and port, or raise --rdzv-conf timeout=SECONDS"
            )
        if self.seconds > _SILENCE and not self._has_said:
            self._has_said = True
            say(f"waiting up to {self._timeout:g} s for {awaited}")
        time.sleep(seconds)
