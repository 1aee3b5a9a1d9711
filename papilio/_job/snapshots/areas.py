"""The areas of one rank: those for its own snapshots, and those for the previous node's."""

from collections.abc import Collection, Iterable

from papilio import _proc
from papilio._backend.runtime._snapshot_memory import OWN_AREAS, Grant
from papilio._job.snapshots.area import Area
from papilio._job.snapshots.rules import Offer, Room

_MEMORY_SHARE = 0.5  # of what a host has left, for the snapshots of all its ranks
COPIES = {Room.OWN: 2, Room.NEIGHBOUR: 4}  # of a rank's state


class Areas:
    def __init__(self, grant: Grant, job: int) -> None:
        """The snapshots of another ``job`` stay until their memory is needed. Raises OSError."""
        self.grant = grant
        self.job = job
        self._all = [Area(path) for path in grant.paths]
        self._own = self._all[:OWN_AREAS]
        self._copies = self._all[OWN_AREAS:]

    def _number_in(self, area: Area) -> int:
        return area.number if area.label and area.label.job == self.job else 0

    def _ours(self, areas: Iterable[Area]) -> list[Area]:
        return list(filter(self._number_in, areas))

    def own_of(self, number: int) -> Area | None:
        return next((one for one in self._ours(self._own) if one.number == number), None)

    def copy_of(self, number: int) -> Area | None:
        return next((one for one in self._ours(self._copies) if one.number == number), None)

    @property
    def newest_own(self) -> int:
        return max(map(self._number_in, self._own))

    @property
    def newest_copy(self) -> int:
        return max(map(self._number_in, self._copies))

    # Memory.

    def _allowance(self) -> float:
        return _proc.unused_memory() * _MEMORY_SHARE / self.grant.nproc

    def room_for(self, size: int) -> Room:
        """``size`` is that of one snapshot."""
        most = self._allowance() + sum(area.allocated for area in self._all)
        wanted = [Room.OWN, Room.NEIGHBOUR][: 1 + (self.grant.size > self.grant.nproc)]
        return max((room for room in wanted if COPIES[room] * size <= most), default=Room.NONE)

    def free_own(self, kept: Collection[int], size: int) -> Area | None:
        """It prefers the first areas, so that the others take no memory."""
        area = next(one for one in self._own if self._number_in(one) not in kept)
        is_planned = area in self._own[: COPIES[Room.OWN]] or area.is_mapped(size)
        return area if is_planned or size - area.allocated <= self._allowance() else None

    def free_copy(self, kept: int) -> Area:
        return next(one for one in self._copies if not kept or self._number_in(one) != kept)

    def oldest_own(self) -> Area:
        return min(self._own, key=self._number_in)

    def release(self) -> None:
        for area in self._all:
            area.release()

    # After a restart.

    def offers(self) -> list[Offer]:
        labels = (area.label for area in self._ours(self._all))
        rank = self.grant.rank
        return [Offer(rank, x.owner, x.number, x.checkpoints, x.tries) for x in labels if x]

    def erase_those_of_this_start(self) -> None:
        """A wrapper may run one script several times, as for several seeds."""
        for area in self._ours(self._all):
            if area.label and area.label.start == self.grant.start:
                area.erase()

    def erase_copy_of(self, number: int) -> None:
        if area := self.copy_of(number):
            area.erase()

    def keep_only(self, numbers: Collection[int]) -> None:
        for area in self._ours(self._all):
            if area.number not in numbers:
                area.erase()
