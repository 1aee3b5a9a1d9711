"""The launcher's idle processes, each of which runs spare.py."""

import contextlib
import json
import os
import subprocess
from collections.abc import Callable, Sequence

from papilio._launch.output import describe_exit, say

SPARE_SCRIPT = os.path.join(os.path.dirname(__file__), "spare.py")


class SparePool:
    def __init__(self, size: int, spawn: Callable[[], subprocess.Popen]) -> None:
        self._size = size
        self._spawn = spawn
        self._spares: list[subprocess.Popen] = []  # oldest first

    def fill(self) -> None:
        try:
            while len(self._spares) < self._size:
                self._spares.append(self._spawn())
        except (OSError, subprocess.SubprocessError) as error:
            say(f"a spare process cannot be started, so a restart may take longer: {error}")

    def take(
        self, variables: dict[str, str], arguments: Sequence[str] = ()
    ) -> subprocess.Popen | None:
        """Lets a living spare run the script, with these additional variables and arguments."""
        while self._spares:
            spare = self._spares.pop(0)
            assert spare.stdin is not None
            with contextlib.suppress(BrokenPipeError), spare.stdin:
                spare.stdin.write(json.dumps([variables, arguments]).encode())
                return spare
            _report_end(spare)
        return None

    def reap(self) -> None:
        """Starts no replacement, because a failed import or a lack of memory would repeat."""
        for spare in [one for one in self._spares if one.poll() is not None]:
            self._spares.remove(spare)
            _report_end(spare)

    def close(self) -> None:
        while self._spares:
            with self._spares.pop() as spare:
                spare.kill()


def _report_end(spare: subprocess.Popen) -> None:
    assert spare.stderr is not None
    with spare:
        status = describe_exit(spare.wait())
        os.set_blocking(spare.stderr.fileno(), False)  # a child of the spare may hold the pipe
        errors = (spare.stderr.read() or b"").decode(errors="replace")
    say(
        f"a spare process (pid {spare.pid}) has ended: {status}; it is replaced after the next "
        f"restart\n{errors}".rstrip()
    )
