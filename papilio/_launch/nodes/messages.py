"""What launchers tell each other. A *place* is a node rank."""

import enum
import json
import re
from collections.abc import Mapping
from typing import Any, NamedTuple

from papilio._launch.nodes.orders import Order, Report, parse_order, parse_report

Address = tuple[str, int]  # of a store
MOST_SPARES = 16  # that a message lists
_VERSION = 3


class Condition(enum.IntFlag):
    NONE = 0
    COMPLETE = 1  # all of its ranks have entered the job
    OUT_OF_RESTARTS = 2  # for at least one rank
    SILENT = 4  # none of its ranks runs Python
    SAVING = 8
    WAITING = 16  # a rank of an unmodified script is in a collective that does not end
    LEAVING = 32  # its ranks were told to end
    LEFT = 64
    FINISHED = 128  # it has left because the job has ended


class Holder(NamedTuple):
    """Of a place. The greater one prevails, and the default is whoever has that node rank."""

    generation: int = 0
    name: str = ""
    store: Address = ("", 0)


class Vote(NamedTuple):
    """For the spare that is to replace the first node."""

    generation: int = 0
    name: str = ""
    sent: float = 0.0  # of that spare's latest message, so that it can tell the vote's age


class Message(NamedTuple):
    name: str  # of the launcher's process
    sent: float  # on the sender's clock
    place: int | None  # None for a spare
    condition: Condition
    holders: Mapping[int, Holder]  # of the places that spares have taken
    store: Address | None  # that the sender hosts
    vote: Vote  # a spare gives the highest generation in which it has a vote
    misses_first: bool
    report: Report | None
    # Only the first node fills these.
    spares: tuple[Address, ...]
    conditions: Mapping[int, Condition]  # of the places whose launchers run
    order: Order | None

    @property
    def has_left(self) -> bool:
        return self.condition >= Condition.LEFT


def encode(message: Message) -> str:
    return json.dumps([_VERSION, *message])


def _below(limit: int, value: Any) -> int:
    if not 0 <= int(value) < limit:
        raise ValueError(value)
    return int(value)


def _address(fields: Any) -> Address:
    host, port = fields
    if not re.fullmatch(r"[\w.:%-]{1,255}", host, re.ASCII):
        raise ValueError(host)
    return host, _below(1 << 16, port)


def _time(value: Any) -> float:
    _below(1 << 62, value)
    return float(value)


def decode(text: str | bytes, places: int) -> Message | None:
    """Returns None for anything but a valid message."""
    try:
        version, name, sent, place, condition, holders, store, vote, *rest = json.loads(text)
        misses_first, report, spares, conditions, order = rest
        message = Message(
            str(name),
            _time(sent),
            None if place is None else _below(places, place),
            Condition(_below(256, condition)),
            {
                _below(places, key): Holder(_below(1 << 62, number), str(holder), _address(where))
                for key, (number, holder, where) in holders.items()
            },
            None if store is None else _address(store),
            Vote(_below(1 << 62, vote[0]), str(vote[1]), _time(vote[2])),
            bool(misses_first),
            None if report is None else parse_report(report, places),
            tuple(map(_address, spares[:MOST_SPARES])),
            {_below(places, key): Condition(_below(256, bits)) for key, bits in conditions.items()},
            None if order is None else parse_order(order, places),
        )
    except (ValueError, TypeError, AttributeError, LookupError, OverflowError, RecursionError):
        return None
    return message if version == _VERSION else None
