"""Which key may use each invitation. The rules are pure.

A validator binds an invitation to the first key that uses it there, and tells the other members.
Of two bindings, the earlier one wins, so all members agree in whatever order they hear of them.
The owner begins a new generation with its signature, which replaces all earlier bindings.
"""

import json
import re
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from papilio import _native

REFUSAL = "bound to another"  # these words are in kBoundElsewhere of csrc/control/link/site.hpp
PER_MESSAGE = 4000  # bindings, which fit into one mail
_MOST_SERIALS = 100_000
_LARGEST_NUMBER = 1 << 53
_PURPOSE = b"papilio binding 1\0"
_MALFORMED = "a binding of an invitation is malformed"


class Binding(NamedTuple):
    serial: int
    generation: int = 0
    time: int = 0  # of the first use, in milliseconds; 0 if the owner has chosen the key
    key: str = ""  # empty while the invitation is free
    signature: str = ""  # of the owner, unless the generation is 0

    def replaces(self, other: "Binding") -> bool:
        return _order(self) < _order(other)


Table = Mapping[int, Binding]  # by serial number


def _order(one: Binding) -> tuple[int, bool, int, str]:
    return -one.generation, not one.key, one.time, one.key


def _statement(one: Binding) -> bytes:
    chosen = "" if one.time else one.key
    return _PURPOSE + f"{one.serial} {one.generation} {chosen}".encode()


def of(table: Table, serial: int) -> Binding:
    return table.get(serial) or Binding(serial)


def merged(table: Table, more: Iterable[Binding]) -> dict[int, Binding]:
    result = dict(table)
    for one in more:
        if one.replaces(of(result, one.serial)):
            result[one.serial] = one
    return result


def used(table: Table, serial: int, key: str, now: float) -> Binding:
    """Returns the binding after ``key`` has tried the invitation."""
    known = of(table, serial)
    return known if known.key else known._replace(time=max(1, int(1000 * now)), key=key)


def released(table: Table, serial: int, owner_seed: bytes, now: float, key: str = "") -> Binding:
    """Hands the invitation to ``key``, or else to the next key that uses it.

    The time keeps the generation ahead if the owner's host has lost its table.
    """
    one = Binding(serial, max(of(table, serial).generation + 1, int(now)), 0, key)
    return one._replace(signature=_native.keys().sign(owner_seed, _statement(one)).hex())


def believed(
    table: Table, told: Iterable[Binding], owner: bytes, sender: int, is_miner: bool
) -> list[Binding]:
    """Returns the news in what the holder of invitation ``sender`` has told. Raises ValueError.

    A miner could lock others out, and a validator could claim that it was the first to use a copy.
    """
    if is_miner:
        raise ValueError("only a validator can report who has used an invitation")
    news = [one for one in told if one.serial != sender and one.replaces(of(table, one.serial))]
    for one in news:
        needs_owner, signature = one.generation or not one.time, bytes.fromhex(one.signature)
        if needs_owner and not _native.keys().verify(owner, _statement(one), signature):
            raise ValueError("the release of an invitation is not signed by the job's owner")
    return news


def encode(some: Iterable[Binding]) -> bytes:
    return json.dumps(list(some), separators=(",", ":")).encode()


def parse(listed: Any) -> list[Binding]:
    """Takes the JSON value of what ``encode()`` has returned. Raises ValueError."""
    if not isinstance(listed, list):
        raise ValueError(_MALFORMED)
    return [_parse_one(fields) for fields in listed]


def _parse_one(fields: Any) -> Binding:
    match fields:
        case [int(serial), int(generation), int(time), str(key), str(signature)] if (
            0 < serial < _MOST_SERIALS
            and all(0 <= number < _LARGEST_NUMBER for number in (generation, time))
            and re.fullmatch("[0-9a-f]{64}" if time else "([0-9a-f]{64})?", key)
            and re.fullmatch("[0-9a-f]{128}" if generation else "", signature)
        ):
            return Binding(int(serial), int(generation), int(time), key, signature)
    raise ValueError(_MALFORMED)
