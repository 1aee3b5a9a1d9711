"""Copies of the job's state for miners, which download only the pieces that they lack."""

import dataclasses
import itertools
import json
import pathlib
import time
from collections.abc import Callable, Container, Sequence
from typing import Any

from papilio._diloco.model import parallel
from papilio._diloco.model.kept_parts import KeptParts
from papilio._diloco.model.replica import OuterReplica
from papilio._job.transfer import pieces, sharing
from papilio._miners.transport.library import Item, Library, parts_of
from papilio._state import companions
from papilio._state.snapshot import Snapshot

_UNUSED = 30.0  # seconds after which a copy is dropped; a miner that hashes renews them
_IDLE = 5.0  # seconds after which a newer one may replace it
_OLD = 4  # rounds, whose results take about as long to download as a copy


def parts_for_miners(replica: OuterReplica) -> dict[str, Any]:
    parts = replica.parts().items()
    shared = {name: one for name, one in parts if name not in {"shares", *replica.runtime}}
    # With the initial loss scale, a newcomer would skip most steps of its trial.
    scalers = companions.scalers_in(replica.things.values())
    shared |= {name: thing for name, thing in replica.things.items() if thing in scalers}
    return shared | replica.followers()


class _Pieces(Sequence[bytes]):
    """Copies the pieces that can change, and reads the frozen ones from the model."""

    def __init__(self, state: Snapshot, frozen: Container[int], folder: pathlib.Path) -> None:
        self._state = state
        self.all = pieces.split(state)
        changing = [at for at, piece in enumerate(self.all) if piece.tensor not in frozen]
        nbytes = sum(self.all[index].size for index in changing)
        self._kept = KeptParts(len(self.all), pieces.SIZE, nbytes, folder)
        for index in changing:
            self._kept[index] = self[index]

    def __len__(self) -> int:
        return len(self.all)

    def __getitem__(self, index: Any) -> Any:
        piece = self.all[index]
        return self._kept[index] or self._state.read(piece.start, piece.stop).numpy().tobytes()

    def name(self, index: int) -> bytes:
        return pieces.name_of(self.all[index].label, self[index])


@dataclasses.dataclass
class _Copy:
    number: int
    stage: int
    round: int
    pieces: _Pieces
    used: float = dataclasses.field(default_factory=time.monotonic)
    manifest: Item | None = None  # once its pieces have been hashed


class Copies:
    """The thread that has the group makes them, and the server's thread reads them."""

    def __init__(
        self, replica: OuterReplica, library: Library, spawn: Callable, folder: pathlib.Path
    ) -> None:
        self._replica, self._library, self._spawn = replica, library, spawn
        self._folder = folder
        self._current: list[_Copy] = []  # of this stage; it is replaced, and never changed
        self._settled: _Copy | None = None
        self._numbers = itertools.count()
        self._wanted = False
        library.shelves |= {
            "copy": self._on_wanted,
            "settled": self._on_settled_wanted,
            "manifest": lambda number: (one := self._find(number)) and one.manifest,
            "keep": lambda number: self._describe(self._find(number)),
            "pieces": lambda number: (one := self._find(number)) and one.pieces,
        }

    def _find(self, number: str) -> Any:
        for one in filter(None, [*self._current, self._settled]):
            if str(one.number) == number:
                one.used = time.monotonic()
                return one
        return None

    @staticmethod
    def _describe(one: _Copy | None) -> Item | None:
        if one is None:
            return None
        one.used = time.monotonic()
        return [json.dumps([one.number, one.stage, one.round, bool(one.manifest)]).encode()]

    def _on_wanted(self, _: str) -> Item | None:
        self._wanted = True
        current = self._current
        return self._describe(next((one for one in current[::-1] if one.manifest), None))

    def _on_settled_wanted(self, stage: str) -> Item | None:
        one = self._settled
        return self._describe(one if one and str(one.stage) == stage else None)

    def look(self, stage: int) -> None:
        """Call it often, while the outer state is consistent."""
        round, now = self._replica.totals.rounds, time.monotonic()
        current = [
            one
            for one in self._current
            if one.stage == stage and (now - one.used < _UNUSED or not one.manifest)
            if one.round == round or self._library.has_result(one.round + 1)
        ]
        if self._wanted and len(current) > 1 and now - current[0].used > _IDLE:
            del current[0]
        if self._wanted and len(current) < 2 and all(round - one.round > _OLD for one in current):
            current.append(self._make(stage))
        self._current, self._wanted = current, False

    def on_settled(self, stage: int, wanted: bool) -> None:
        """Miners may ask for that state when the job is in its next epoch already."""
        self._current, self._settled = [], None
        self._settled = self._make(stage) if wanted else None

    def _make(self, stage: int) -> _Copy:
        replica = self._replica
        state = replica.snapshot(parts_for_miners(replica))
        buffers = {one.tensor.data_ptr() for one in sharing.buffers_of(replica).values()}
        frozen = {
            index
            for index, (tensor, paths) in enumerate(zip(state.tensors, state.paths, strict=True))
            if paths[0].partition(".")[0] == "model"
            if not (tensor.data_ptr() in buffers or replica.is_outer(tensor))
        }
        copied = _Pieces(state, frozen, self._folder)
        copy = _Copy(next(self._numbers), stage, replica.totals.rounds, copied)

        def describe() -> None:
            names = b"".join(parallel.in_order(copied.name, range(len(copied))))
            copy.used = time.monotonic()  # no miner could use it until now
            copy.manifest = parts_of(state.description() + b"\n" + names)

        self._spawn(describe)
        return copy
