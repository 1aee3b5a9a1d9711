"""The order of an epoch's data, which all members derive alike and compare."""

import zlib
from typing import Any, NamedTuple, NoReturn

import torch

from papilio._errors import Diverged
from papilio._membership.membership import Membership
from papilio._replication.data import Indexed, source_of
from papilio._state.records import Position


class _Fingerprint(NamedTuple):
    order: int
    batch_size: int


class Order:
    def __init__(
        self, loader: Any, membership: Membership, position: Position, repeatable: bool
    ) -> None:
        self.loader = loader
        self.source = source_of(loader, repeatable)
        self.opened: tuple = ()  # the epoch and the seed
        self._membership = membership
        self._position = position
        self._fingerprint = 0

    def close(self) -> None:
        self.opened = ()
        self.source.close()

    def _open(self) -> None:
        wanted = (self._position.epoch, self._position.seed)
        if wanted != self.opened:
            self.opened = wanted
            self._fingerprint = self.source.open(wanted[0], zlib.crc32(repr(wanted).encode()))
            if not self.source.has(0):
                raise ValueError("papilio: the loader of job.batches() has no batch")

    def follow(self, joined: bool) -> None:
        """Opens the job's epoch. For members, it is a collective if that epoch has not begun."""
        if joined and self._position.order is None:
            self._agree()
        self._open()
        if joined and self._position.order != self._fingerprint:
            self.refuse()

    def _agree(self) -> None:
        position, gather = self._position, self._membership.gather
        if first := position.seed is None:
            own = getattr(getattr(self.loader, "sampler", None), "generator", None)
            generator = own if isinstance(own, torch.Generator) else torch.default_generator
            position.seed = next(iter(gather(generator.initial_seed() % 2**52).validators.values()))
        self._open()
        mine = _Fingerprint(self._fingerprint, self.source.unit)
        rows = gather(mine).validators
        returned = self._membership.returned
        seniors = {rank: row for rank, row in rows.items() if rank not in returned} or rows
        if others := [rank for rank, row in seniors.items() if row != mine]:
            self.refuse(f"rank {others[0]}")
        position.order = self._fingerprint
        if first and isinstance(self.source, Indexed):
            self._compare_samples(self.source)

    def _compare_samples(self, source: Indexed) -> None:
        """Only warns, because an augmentation may have a generator of its own."""
        if len(set(self._membership.gather(source.digest_of_first_batch()).everyone.values())) > 1:
            self._membership.say(
                "the same indices give different samples on different ranks. If each rank holds "
                "only its part of the dataset, most of the data is NOT trained on: job.batches() "
                "needs the whole dataset on every rank"
            )

    def refuse(self, whom: str = "the job had when this epoch began") -> NoReturn:
        raise Diverged(
            f"papilio: in epoch {self._position.epoch}, the loader of rank {self._membership.rank} "
            f"has other data, another order or another batch size than {whom}. job.batches() "
            "splits the data: give all ranks the same loader over the whole dataset, and let its "
            "order depend only on set_epoch() and the global random number generators"
        )

    def exhausted(self) -> bool:
        if self._position.order is None:
            return False
        self._open()
        return not self.source.has(self._position.cursor)
