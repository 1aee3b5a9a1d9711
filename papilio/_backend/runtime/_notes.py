"""Carries notes from ranks to their launcher.

They use a datagram socket without a file, because a script may meet at another store than the
launcher's. Each process gets a random token, which names the sender and keeps other users out.
"""

import contextlib
import enum
import os
import secrets
import socket
from collections.abc import Iterator

VARIABLE = "PAPILIO_LAUNCHER"
_SEND_LIMIT = 60.0  # seconds


class Note(enum.Enum):
    """What a rank tells its launcher."""

    MEMBER = "member"  # it belongs to the running job
    OUTSIDE = "outside"  # it needs a member to admit it
    CHECKPOINTS = "checkpoints"  # the job resumes from a checkpoint when it starts again
    REFUSED = "refused"  # it differs from the job, and would do so again after a restart
    FINISHED = "finished"  # it has the state with which the job has ended a loop
    RECOVERS = "recovers"  # the script handles lost ranks itself, for example with attach()
    ONE_REPLICA = "one replica"  # its job needs all ranks, and resumes by itself
    OTHER_BACKEND = "other backend"  # its default group does not survive the loss of a rank
    OWN_RANKS = "own ranks"  # its default group has other ranks than those of the launcher
    PAUSED = "paused"  # it waits for the launcher; see _step_table.py


def _words() -> list[str]:
    return [*os.environ.get(VARIABLE, "").split(), "", "", ""]


def record_path() -> str:
    """Names this process's record (_heartbeat.py). It is empty without a launcher."""
    return _words()[2]


def tell(note: Note) -> None:
    """Does nothing in a process that ``papilio run`` has not started."""
    name, token = _words()[:2]
    if token:
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as link:
            link.settimeout(_SEND_LIMIT)
            link.connect(f"\0{name}")
            link.send(f"{token} {note.value}".encode())


_told: set[Note] = set()


def tell_once(note: Note) -> None:
    if note not in _told:
        _told.add(note)
        tell(note)


def has_told(note: Note) -> bool:
    return note in _told


def has_job() -> bool:
    """Whether the script itself looks after hangs and saves."""
    return has_told(Note.RECOVERS) or has_told(Note.ONE_REPLICA)


class Inbox(socket.socket):
    """The launcher's end."""

    def __init__(self) -> None:
        super().__init__(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._name = f"papilio-launcher-{secrets.token_hex(8)}"
        self._tokens: dict[int, str] = {}  # of each rank's newest process
        self.bind(f"\0{self._name}")
        self.setblocking(False)

    def variables_for(self, rank: int, record: str) -> dict[str, str]:
        """Call it for each new process. Notes of the rank's earlier processes are then ignored."""
        self._tokens[rank] = secrets.token_hex(16)
        return {VARIABLE: f"{self._name} {self._tokens[rank]} {record}"}

    def take(self) -> Iterator[tuple[int, Note]]:
        senders = {token: rank for rank, token in self._tokens.items()}
        with contextlib.suppress(BlockingIOError):
            while True:
                token, _, word = self.recv(256).decode(errors="replace").partition(" ")
                with contextlib.suppress(KeyError, ValueError):
                    yield senders[token], Note(word)
