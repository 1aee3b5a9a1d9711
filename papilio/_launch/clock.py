"""A clock that stands still while the launcher is suspended.

A scheduler may stop a whole job for hours. Nothing has been silent or late in that time.
"""

import threading
import time

_LONGEST_GAP = 2.0  # seconds; whoever waits by this clock reads it more often

_lock = threading.Lock()
_read_at = time.monotonic()
_elapsed = 0.0


def now() -> float:
    global _read_at, _elapsed
    with _lock:
        before = _read_at
        _read_at = time.monotonic()
        _elapsed += min(_read_at - before, _LONGEST_GAP)
        return _elapsed
