"""Decides which copies of the job's state a validator keeps for its miners."""

import pathlib
import time
from collections.abc import Callable
from typing import Any

from papilio._diloco.model import parallel
from papilio._diloco.model.kept_parts import KeptParts
from papilio._diloco.model.replica import OuterReplica
from papilio._job.transfer import copies, pieces, sharing
from papilio._job.transfer.library import Item, Library
from papilio._state import companions

_IDLE = 5.0  # seconds after which a newer one may replace it
_OLD = 4  # rounds, whose results take about as long to download as a copy


def parts_for_miners(replica: OuterReplica) -> dict[str, Any]:
    parts = replica.parts().items()
    shared = {name: one for name, one in parts if name not in {"shares", *replica.runtime}}
    # With the initial loss scale, a newcomer would skip most steps of its trial.
    scalers = companions.scalers_in(replica.things.values())
    shared |= {name: thing for name, thing in replica.things.items() if thing in scalers}
    return shared | replica.followers()


class _Copy(copies.Copy):
    """Keeps the pieces that can change, and reads the frozen ones from the model."""

    def __init__(self, replica: OuterReplica, stage: int, folder: pathlib.Path) -> None:
        state = replica.snapshot(parts_for_miners(replica))
        super().__init__(state, stage, replica.totals.rounds)
        buffers = {one.tensor.data_ptr() for one in sharing.buffers_of(replica).values()}
        frozen = {
            index
            for index, (tensor, paths) in enumerate(zip(state.tensors, state.paths, strict=True))
            if paths[0].partition(".")[0] == "model"
            if not (tensor.data_ptr() in buffers or replica.is_outer(tensor))
        }
        changing = [at for at, piece in enumerate(self.pieces) if piece.tensor not in frozen]
        nbytes = sum(self.sizes[index] for index in changing)
        self._kept = KeptParts(len(self), pieces.SIZE, nbytes, folder)
        for index in changing:
            self._kept[index] = self[index]

    def __getitem__(self, index: Any) -> Any:
        return self._kept[index] or super().__getitem__(index)

    def describe(self) -> None:
        self.publish(self.state.description(), parallel.in_order(self.name, range(len(self))))


class Copies:
    """The thread that has the group makes them, and the server's thread reads them."""

    def __init__(
        self, replica: OuterReplica, library: Library, spawn: Callable, folder: pathlib.Path
    ) -> None:
        self._replica, self._library, self._spawn = replica, library, spawn
        self._folder = folder
        self._current: list[_Copy] = []  # of this stage; it is replaced, and never changed
        self._settled: _Copy | None = None
        self._wanted = False
        copies.shelve(library, lambda: [*self._current, self._settled])
        library.shelves |= {"copy": self._on_wanted, "settled": self._on_settled_wanted}

    def _on_wanted(self, _: str) -> Item | None:
        self._wanted = True
        return copies.status_of(next((one for one in self._current[::-1] if one.manifest), None))

    def _on_settled_wanted(self, stage: str) -> Item | None:
        one = self._settled
        return copies.status_of(one) if one is not None and str(one.stage) == stage else None

    def look(self, stage: int) -> None:
        """Call it often, while the outer state is consistent."""
        round, now = self._replica.totals.rounds, time.monotonic()
        current = [
            one
            for one in self._current
            if one.stage == stage and (now - one.used < copies.UNUSED or not one.manifest)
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
        copy = _Copy(self._replica, stage, self._folder)
        self._spawn(copy.describe)
        return copy
