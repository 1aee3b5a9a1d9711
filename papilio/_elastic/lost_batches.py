"""Names the batch of a lost rank, and keeps a record from killing one loader after another.

Such a batch is not dealt again. But a loader's workers also load the following ones, which go to
other ranks after a loss. Each rank decides alone, because it only leaves out batches of its own.
"""

from collections.abc import Callable, Collection
from typing import NamedTuple

from papilio._job.data.data import Indexed
from papilio._job.data.streams import Streamed


class Turn(NamedTuple):
    """What the readers have got in one round."""

    items: dict[int, range]  # by rank
    stride: int  # items until the next round


class LostBatches:
    def __init__(self, say: Callable[[str], None]) -> None:
        self._say = say
        self._step: list[Turn] = []
        self._prefetched: set[int] = set()  # by lost ranks

    def add(self, turn: Turn) -> None:
        self._step.append(turn)

    def release(self, ranks: Collection[int]) -> None:
        """These ranks have left of their own accord, so their batches are not suspect."""
        for turn in self._step:
            for rank in ranks:
                turn.items.pop(rank, None)

    def end_step(self, source: Indexed | Streamed, members: Collection[int]) -> None:
        step, self._step = self._step, []
        for rank in sorted(step[-1].items.keys() - members) if step else ():
            items = [item for turn in step for item in turn.items.get(rank, ())]
            if items := [item for item in items if source.has(item, 1)]:
                self._say(
                    f"rank {rank} was lost while it had {source.name_of(items)}, which are not "
                    "trained on again in this epoch"
                )
            if isinstance(source, Indexed):
                self._on_lost_loader(source, step[-1].items[rank], step[-1].stride)

    def _on_lost_loader(self, source: Indexed, latest: range, stride: int) -> None:
        following = (item + turn * stride for turn in range(1, source.ahead + 1) for item in latest)
        prefetched = {item for item in following if source.has(item, 1)}
        if deadly := (prefetched & self._prefetched) - source.skipped:
            source.skip(deadly)
            self._say(
                f"{source.name_of(sorted(deadly))} are skipped, because two ranks were lost while "
                "their workers loaded them; check these records"
            )
        self._prefetched |= prefetched
