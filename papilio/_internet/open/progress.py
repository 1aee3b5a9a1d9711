"""A progress bar for bytes. In a log, it prints a line from time to time instead."""

import shutil
import sys
import time

_WIDTH = 20  # characters


def size_of(count: float) -> str:
    for unit, scale in (("TB", 1e12), ("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if count >= scale:
            return f"{count / scale:.1f} {unit}"
    return f"{count:.0f} B"


class Progress:
    """Work that takes only a moment shows nothing."""

    def __init__(self, what: str, total: int, done: int = 0) -> None:
        self._what, self._total, self._done, self._first = what, total, done, done
        self._began, self._is_terminal = time.monotonic(), sys.stderr.isatty()
        self._due, self._is_shown = self._began + 0.5, False

    def add(self, count: int) -> None:
        self._done += count
        if time.monotonic() >= self._due:
            self._show()

    def _show(self, last: bool = False) -> None:
        now, share = time.monotonic(), min(1, self._done / max(self._total, 1))
        self._due, self._is_shown = now + (0.2 if self._is_terminal else 10), True
        rate = (self._done - self._first) / (now - self._began)
        line = f"{self._what} [{'#' * int(share * _WIDTH):<{_WIDTH}}] {int(100 * share):3}% of "
        line += f"{size_of(self._total)}, {size_of(rate)}/s"
        if rate and not last:
            minutes, seconds = divmod(round((1 - share) * self._total / rate), 60)
            line += f", {minutes}:{seconds:02} left"
        if self._is_terminal:
            line = f"\r{line[: shutil.get_terminal_size().columns - 1]}\033[K"
        print(line, end="\n" * (last or not self._is_terminal), file=sys.stderr, flush=True)

    def __enter__(self) -> "Progress":
        return self

    def __exit__(self, *_: object) -> None:
        if self._is_shown:
            self._show(last=True)
