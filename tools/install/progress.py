"""Tells the user how the build is going. pip and uv hide a build's output unless it fails."""

import contextlib
import os
import pathlib
import re
import stat
import subprocess
import sys
import time

_EVERY = 15.0  # seconds between two progress lines


def say(text: str) -> None:
    """Prints a line to the build's log, and to the installer's stderr if that hides the log."""
    line = f"papilio: {text}\n"
    print(line, end="", file=sys.stderr, flush=True)
    installer = pathlib.Path("/proc", str(os.getppid()))
    with contextlib.suppress(OSError):
        words = (installer / "cmdline").read_bytes().split(b"\0")
        if any(re.fullmatch(rb"-q+|--quiet|-v+|--verbose", word) for word in words):
            return
        theirs = (installer / "fd/2").stat()
        # In a regular file the installer would write over the line, from its own offset.
        if stat.S_ISREG(theirs.st_mode) or os.path.samestat(theirs, os.fstat(2)):
            return
        descriptor = os.open(installer / "fd/2", os.O_WRONLY | os.O_NONBLOCK | os.O_NOCTTY)
        with open(descriptor, "w") as stream:
            stream.write(f"\r\x1b[K{line}" if stream.isatty() else line)  # over the spinner


def run(command: list[str]) -> bool:
    """Runs a build command, reports ninja's steps, and returns whether it succeeded."""
    begin = said = time.monotonic()
    environment = os.environ | {"NINJA_STATUS": "[%f/%t] "}
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, text=True, errors="replace", env=environment
    ) as process:
        assert process.stdout is not None
        for line in process.stdout:
            print(line, end="", flush=True)
            step = re.match(r"\[(\d+)/(\d+)\] ", line)
            if step and time.monotonic() - said >= _EVERY:
                said = time.monotonic()
                say(f"finished build step {step[1]} of {step[2]} after {said - begin:.0f} s")
    return process.returncode == 0
