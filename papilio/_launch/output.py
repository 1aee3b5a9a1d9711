"""Passes on the ranks' output line by line."""

import contextlib
import dataclasses
import os
import selectors
import signal
import sys
import time
import typing
from collections.abc import Sequence

_PROGRESS_INTERVAL = 5.0  # seconds between two states of a progress bar
_CHUNK = 1 << 16  # bytes of output read at once
_LONGEST_LINE = 1 << 20  # bytes; a longer line is passed on in pieces


@dataclasses.dataclass
class Route:
    """Where one output stream of a rank goes. It owns its files."""

    console: typing.TextIO | None
    prefix: str = ""
    log: typing.IO[bytes] | None = None  # gets the stream unchanged
    excerpt: typing.IO[bytes] | None = None  # gets the console's lines that have one of ``texts``
    texts: Sequence[str] = ()

    def show(self, lines: list[str]) -> None:
        if self.console:
            _write(self.console, "".join(f"{self.prefix}{line}\n" for line in lines))
        if self.excerpt:
            chosen = (line for line in lines if any(text in line for text in self.texts))
            _write(self.excerpt, "".join(f"{self.prefix}{line}\n" for line in chosen).encode())

    def close(self) -> None:
        for file in filter(None, (self.log, self.excerpt)):
            with contextlib.suppress(OSError):
                file.close()


@dataclasses.dataclass
class Pipe:
    """One output stream of a rank."""

    file: typing.IO[bytes]
    route: Route
    rest: bytes = b""
    next_progress: float = 0.0

    def read(self) -> bool:
        """Passes on what is there; False at the end of the stream."""
        try:
            data = os.read(self.file.fileno(), _CHUNK)
        except BlockingIOError:
            return True
        if self.route.log:
            _write(self.route.log, data)
        *lines, self.rest = (self.rest + data).split(b"\n")
        if self.rest and (not data or len(self.rest) > _LONGEST_LINE):
            lines.append(self.rest)
            self.rest = b""
        if not lines and b"\r" in self.rest and time.monotonic() >= self.next_progress:
            # A progress bar ends no line, and lines of several ranks cannot overwrite each other.
            self.next_progress = time.monotonic() + _PROGRESS_INTERVAL
            earlier, _, self.rest = self.rest.rpartition(b"\r")
            lines = [state for state in earlier.split(b"\r") if state][-1:]
        if lines:
            self.route.show([line.decode(errors="replace").rstrip("\r") for line in lines])
        return bool(data)


def _write(sink: typing.IO[typing.Any], text: str | bytes) -> None:
    # Training goes on when nobody reads its output any more, or when the logs' disk is full.
    with contextlib.suppress(OSError, ValueError):
        sink.write(text)
        sink.flush()


def ready(file: typing.IO[bytes]) -> bool:
    """Is there something to read right now?"""
    with selectors.DefaultSelector() as selector:
        selector.register(file, selectors.EVENT_READ)
        return bool(selector.select(0))


def describe_exit(status: int) -> str:
    if status >= 0:
        return f"exit status {status}"
    try:
        return f"killed by {signal.Signals(-status).name}"
    except ValueError:
        return f"killed by signal {-status}"


def say(text: str) -> None:
    _write(sys.stderr, f"papilio.run: {text}\n")
