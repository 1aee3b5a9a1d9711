"""The result of a gather, and how its rows travel as float64 values.

A row is None, a number, a list of floats, or a NamedTuple of rows. All members must pass rows of
the same shape. A field that is annotated as int or bool arrives with that type, whatever was sent.
"""

import functools
import itertools
import math
import typing
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Generic, TypeVar

Row = TypeVar("Row")
_Other = TypeVar("_Other")
_LARGEST = 1 << 62


class Table(Generic[Row]):
    """A row for each rank that took part, in rank order. All members get the same table.

    It cannot be iterated or indexed. Decide with ``validators``, and use ``everyone`` only where a
    miner's false row can do no harm.
    """

    def __init__(self, rows: dict[int, Row], miners: frozenset[int] = frozenset()) -> None:
        self.everyone = rows
        self.miners = miners  # including those that the view has lost

    @property
    def validators(self) -> dict[int, Row]:
        """An evicted miner has only its own row, and keeps it."""
        rows = self.miners and {r: row for r, row in self.everyone.items() if r not in self.miners}
        return rows or dict(self.everyone)

    def map(self, convert: Callable[[Row], _Other]) -> "Table[_Other]":
        return Table({rank: convert(row) for rank, row in self.everyone.items()}, self.miners)

    def only(self, ranks: Iterable[int]) -> "Table[Row]":
        return Table({rank: self.everyone[rank] for rank in ranks}, self.miners)


def encode(*rows: Any) -> list[float]:
    values: list[float] = []
    for row in rows:
        if isinstance(row, tuple):
            values += encode(*row)
        elif row is not None:
            values += row if isinstance(row, list) else [row]
    return values


def decode(rows: Mapping[int, list[float]], own: Row, miners: frozenset[int]) -> Table[Row]:
    """A miner's NaN becomes inf, because it would defeat comparisons and hashes."""
    decoded = {}
    for rank, values in rows.items():
        if rank in miners:
            values = [math.inf if math.isnan(value) else value for value in values]
        (decoded[rank],) = _read(iter(values), [own], [Any])
    return Table(decoded, miners)


@functools.cache
def _annotations(kind: Any) -> list:
    return list(typing.get_type_hints(kind).values())


def _read(values: Iterator[float], owns: Iterable, kinds: list) -> list:
    fields: list = []
    for own, kind in zip(owns, kinds, strict=True):
        kind = type(own) if kind is Any else kind
        if kind is float:
            own = next(values)
        elif kind is bool:
            own = next(values) != 0
        elif kind is int:
            own = int(max(-_LARGEST, min(next(values), _LARGEST)))
        elif isinstance(own, list):
            own = list(itertools.islice(values, len(own)))
        elif own is not None:
            own = own._make(_read(values, own, _annotations(own.__class__)))
        fields.append(own)
    return fields
