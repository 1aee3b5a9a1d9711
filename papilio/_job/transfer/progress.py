"""Shows the progress of a download: as a bar on a terminal, and otherwise as log lines."""

import sys
import time

from papilio._backend.group.group import Group
from papilio._options import log_level

_WIDTH = 20  # characters of the bar
_REDRAW, _LINE = 0.1, 5.0  # seconds between updates


class Progress:
    """The caller serializes the calls."""

    def __init__(self, group: Group, total: int) -> None:
        self._group = group
        self._total = total
        self._done = 0
        self._redraws = sys.stderr.isatty() and log_level() not in ("error", "off")
        self._began = time.monotonic()
        self._show()

    def advance(self, size: int) -> None:
        self._done += size
        if time.monotonic() >= self._due and self._done < self._total:
            self._show()

    def close(self) -> None:
        self._show(end="\n")

    def _show(self, end: str = "") -> None:
        now, done, total = time.monotonic(), self._done, self._total
        self._due = now + (_REDRAW if self._redraws else _LINE)
        bar = "#" * (_WIDTH * done // total)
        text = f"[{bar:.<{_WIDTH}}] {100 * done // total}% of {total / 2**20:.1f} MiB"
        if rate := done / max(now - self._began, 1e-3):
            text += f", {rate * 8e-6:.0f} Mbit/s"
            text += "" if end else f", {(total - done) / rate:.0f} s left"
        if self._redraws:
            sys.stderr.write(f"\rstate {text}\x1b[K{end}")
            sys.stderr.flush()
        else:
            self._group.say(f"fetches the state before it joins: {text}")
