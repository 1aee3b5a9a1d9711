"""A copy of the state in a library, from which ranks and miners download the pieces that they lack.

A receiver asks for ``copy`` until its status is ready. It then reads ``manifest/NUMBER``, which has
the layout and the names of the pieces, and the parts of ``pieces/NUMBER`` that it needs.
"""

import itertools
import json
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from papilio._backend.group import untrusted
from papilio._job.transfer import pieces
from papilio._job.transfer.library import Item, Library, parts_of
from papilio._state.snapshot import Snapshot

UNUSED = 30.0  # seconds after which a copy is dropped; a receiver that hashes renews them
_numbers = itertools.count()


class Status(NamedTuple):
    number: int
    stage: int  # of a job with miners, like the round
    round: int
    hashed: int  # pieces
    is_ready: bool


class Manifest(NamedTuple):
    status: Status
    layout: bytes
    names: list[bytes]


class Copy(Sequence[bytes]):
    """The bytes of each piece, which are read from the snapshot when somebody asks."""

    def __init__(self, state: Snapshot, stage: int = 0, round: int = 0) -> None:
        self.number, self.stage, self.round = next(_numbers), stage, round
        self.state = state
        self.pieces = pieces.split(state)
        self.sizes = [piece.size for piece in self.pieces]  # 0 withholds a piece
        self.used = time.monotonic()
        self.manifest: Item | None = None
        self.hashed = 0

    def __len__(self) -> int:
        return len(self.pieces)

    def __getitem__(self, index: Any) -> Any:
        piece = self.pieces[index]
        if not self.sizes[index]:
            return b""
        return self.state.read(piece.start, piece.stop).numpy().tobytes()

    def name(self, index: int) -> bytes:
        self.hashed += 1
        return pieces.name_of(self.pieces[index].label, self[index])

    def publish(self, layout: bytes, names: Iterable[bytes]) -> None:
        """``layout`` is one line."""
        manifest = parts_of(layout + b"\n" + b"".join(names))
        self.used = time.monotonic()  # nobody could use it until now
        self.manifest = manifest


def status_of(copy: Copy | None) -> Item | None:
    if copy is None:
        return None
    copy.used = time.monotonic()
    status = Status(copy.number, copy.stage, copy.round, copy.hashed, bool(copy.manifest))
    return [json.dumps(status).encode()]


def shelve(library: Library, held: Callable[[], Iterable[Copy | None]]) -> None:
    """Makes these copies available by their numbers. The caller adds the shelf ``copy``."""

    def find(number: str) -> Copy | None:
        for copy in held():
            if copy is not None and copy.manifest and str(copy.number) == number:
                copy.used = time.monotonic()
                return copy
        return None

    library.shelves |= {
        "keep": lambda number: status_of(find(number)),
        "manifest": lambda number: getattr(find(number), "manifest", None),
        "pieces": find,
    }


def await_manifest(
    get: Callable[[str], bytes], name: str, look: Callable[[Status], None]
) -> Manifest:
    """``get()`` downloads a whole item. ``look()`` may raise, and pauses unless the copy is ready.

    Raises ValueError for a malformed answer.
    """
    while True:
        match untrusted.parse(get(name)):
            case [int(number), int(stage), int(round), int(hashed), bool(is_ready)]:
                look(status := Status(number, stage, round, hashed, is_ready))
            case _:
                raise ValueError("the status of a copy is malformed")
        if is_ready:
            layout, _, names = get(f"manifest/{number}").partition(b"\n")
            starts = range(0, len(names), pieces.NAME)
            return Manifest(status, layout, [names[at : at + pieces.NAME] for at in starts])
