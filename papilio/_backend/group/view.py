"""A numbered list of a group's members, on which all of them agree."""

import dataclasses
import functools
import zlib
from collections.abc import Container, Sequence
from typing import Any

from papilio import _native
from papilio._backend.group.untrusted import number, ranks_in

_MOST_RANKS = 256
_LONGEST_RECORD = 512
_SEQUENCES = ("records", "absent", "fresh", "returned")


@functools.lru_cache(maxsize=1024)
def is_miner(record: str) -> bool:
    """A link accepts a record only if the owner's ticket confirms the role that it names."""
    return _native.load().is_miner(record)


@dataclasses.dataclass(frozen=True)
class View:
    id: int
    number: int  # 0 in a process that has not been admitted yet
    step: int  # the step boundaries that the group has passed
    place: str  # identifies the group across its views
    records: tuple[str, ...]  # of the latest process with each rank; empty if there was none
    absent: tuple[int, ...] = ()
    fresh: tuple[int, ...] = ()  # the ranks that this view admits
    returned: tuple[int, ...] = ()  # the members that have missed steps

    @classmethod
    def first(cls, place: str, records: Sequence[str]) -> "View":
        absent = tuple(rank for rank, record in enumerate(records) if not record)
        return cls(zlib.crc32(repr((place, *records)).encode()), 1, 0, place, (*records,), absent)

    @classmethod
    def from_dict(cls, raw: dict[str, Any]) -> "View":
        """For the backend and for signed entries. Use ``parse()`` for messages."""
        sequences = (tuple(raw[key]) for key in _SEQUENCES)
        return cls(raw["id"], raw["view"], raw["step"], raw["place"], *sequences)

    @classmethod
    def parse(cls, raw: Any, place: str) -> "View":
        """Raises ValueError unless this is a well-formed view of the group at ``place``."""
        if not isinstance(raw, dict) or raw.get("place") != place:
            raise ValueError("a view belongs to another group")
        records = raw.get("records")
        if not isinstance(records, list) or not 0 < len(records) <= _MOST_RANKS:
            raise ValueError("a view has a malformed list of records")
        for key in ("absent", "fresh", "returned"):
            ranks_in(raw.get(key), len(records))
        for rank, record in enumerate(records):
            least = rank not in raw["absent"]
            if not isinstance(record, str) or not least <= len(record) <= _LONGEST_RECORD:
                raise ValueError(f"a view has a malformed record for rank {rank}")
        for key, bits in (("id", 32), ("view", 32), ("step", 63)):
            number(raw.get(key), 1 << bits)
        return cls.from_dict(raw)

    def as_dict(self) -> dict[str, Any]:
        sequences = {key: list(getattr(self, key)) for key in _SEQUENCES}
        return dict(id=self.id, view=self.number, step=self.step, place=self.place, **sequences)

    @property
    def members(self) -> list[int]:
        return [rank for rank in range(len(self.records)) if rank not in self.absent]

    @property
    def miners(self) -> frozenset[int]:
        """A group that consists of miners has no roles."""
        members = self.members
        found = frozenset(rank for rank in members if is_miner(self.records[rank]))
        return frozenset() if len(found) == len(members) else found

    def replace(self, **changes: Any) -> "View":
        return dataclasses.replace(self, **changes)

    def with_record(self, rank: int, record: str) -> "View":
        return self.replace(records=(*self.records[:rank], record, *self.records[rank + 1 :]))

    def subview(self, ranks: Sequence[int], present: Container[int], id: int, place: str) -> "View":
        """The view of a group of these ranks, which numbers them from 0."""
        records = tuple(self.records[rank] for rank in ranks)
        absent = tuple(i for i, rank in enumerate(ranks) if rank not in present)
        fresh = tuple(i for i, rank in enumerate(ranks) if rank in self.fresh)
        returned = tuple(i for i, rank in enumerate(ranks) if rank in self.returned)
        return View(id, self.number, self.step, place, records, absent, fresh, returned)
