"""Messages that nobody waited for: an ``isend`` that is the last line of a script still arrives."""

import os
import sys
import time

from papilio import _native
from papilio._options import log

_SILENCE = 1.0  # seconds before a word about the wait
_LIMIT = 10.0  # seconds after which the process ends all the same


def finish() -> None:
    """At interpreter exit, while the groups live: until all that was sent has been received."""
    if hasattr(sys, "last_value"):  # the script has failed: nobody is to wait for that
        return
    begun, said = time.monotonic(), False
    while any(group["stats"].get("sends_open") for group in _native.load().open_groups()):
        passed = time.monotonic() - begun
        if passed > _LIMIT:
            return _say("is exiting although a message that it sent was not received")
        if passed > _SILENCE and not said:
            said = True
            _say(f"sent a message that was not received yet; waiting up to {_LIMIT:.0f} s")
        time.sleep(0.005)


def _say(text: str) -> None:
    rank = os.environ.get("RANK", "?")
    log(f"papilio: rank {rank} {text} (isend without wait())")
