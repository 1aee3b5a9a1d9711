"""A progress bar for bytes. In a log, it prints a line from time to time instead."""

import shutil
import sys
import time
from collections.abc import Callable

from papilio._options import log_level

_WIDTH = 20  # characters


def size_of(count: float) -> str:
    for unit, scale in (("TB", 1e12), ("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if count >= scale:
            return f"{count / scale:.1f} {unit}"
    return f"{count:.0f} B"


class Progress:
    """The caller serializes the calls."""

    def __init__(
        self, what: str, total: int, done: int = 0, say: Callable[[str], None] | None = None
    ) -> None:
        """A rank passes ``say``, and its log then always has the beginning and the end. Otherwise,
        work that takes only a moment shows nothing."""
        self._what, self._total, self._done, self._first = what, total, done, done
        self._say = say
        self._began = time.monotonic()
        self._is_terminal = sys.stderr.isatty() and not (say and log_level() in ("error", "off"))
        self._due, self._is_shown = self._began + 0.5, False
        if say:
            self._show()

    def add(self, count: int) -> None:
        self._done += count
        if time.monotonic() >= self._due:
            self._show()

    def _show(self, last: bool = False) -> None:
        now, share = time.monotonic(), min(1, self._done / max(self._total, 1))
        self._due, self._is_shown = now + (0.2 if self._is_terminal else 10), True
        rate = (self._done - self._first) / max(now - self._began, 1e-3)
        line = f"{self._what} [{'#' * int(share * _WIDTH):<{_WIDTH}}] {int(100 * share):3}% of "
        line += f"{size_of(self._total)}, {size_of(rate)}/s"
        if rate and not last:
            minutes, seconds = divmod(round((1 - share) * self._total / rate), 60)
            line += f", {minutes}:{seconds:02} left"
        if self._say and not self._is_terminal:
            return self._say(line)
        if self._is_terminal:
            line = f"\r{line[: shutil.get_terminal_size().columns - 1]}\033[K"
        print(line, end="\n" * (last or not self._is_terminal), file=sys.stderr, flush=True)

    def __enter__(self) -> "Progress":
        return self

    def __exit__(self, *_: object) -> None:
        if self._is_shown:
            self._show(last=True)
