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
        rows = {rank: row for rank, row in self.everyone.items() if rank not in self.miners}
        return rows or dict(self.everyone)

    def map(self, convert: Callable[[Row], _Other]) -> "Table[_Other]":
        return Table({rank: convert(row) for rank, row in self.everyone.items()}, self.miners)

    def only(self, ranks: Iterable[int]) -> "Table[Row]":
        return Table({rank: self.everyone[rank] for rank in ranks}, self.miners)


def encode(row: Any) -> list[float]:
    if isinstance(row, (tuple, list)):
        return [value for field in row for value in encode(field)]
    return [] if row is None else [row]


def decode(rows: Mapping[int, list[float]], own: Row, miners: frozenset[int]) -> Table[Row]:
    """A miner's NaN becomes inf, because it would defeat comparisons and hashes."""
    decoded = {}
    for rank, values in rows.items():
        if rank in miners:
            values = [math.inf if math.isnan(value) else value for value in values]
        decoded[rank] = _read(iter(values), own, Any)
    return Table(decoded, miners)


@functools.cache
def _annotations(kind: Any) -> list:
    return list(typing.get_type_hints(kind).values())


def _read(values: Iterator[float], own: Any, kind: Any) -> Any:
    kind = type(own) if kind is Any else kind
    if kind is float:
        return next(values)
    if kind is bool:
        return next(values) != 0
    if kind is int:
        return int(max(-_LARGEST, min(next(values), _LARGEST)))
    if isinstance(own, list):
        return list(itertools.islice(values, len(own)))
    if own is None:
        return None
    return own._make(map(_read, itertools.repeat(values), own, _annotations(own.__class__)))
