"""Checks of values from the network. They raise ValueError."""

import json
from typing import Any


def number(value: Any, limit: int = 1 << 63) -> int:
    """Checks a number from the network."""
    if type(value) is not int or not 0 <= value < limit:
        raise ValueError(f"a message has no number below {limit} where one is expected")
    return value


def ranks_in(values: Any, size: int) -> list[int]:
    if not isinstance(values, list) or len(values) > size:
        raise ValueError("a message has a malformed list of ranks")
    return [number(value, size) for value in values]


def parse(text: bytes) -> Any:
    try:
        return json.loads(text)
    except RecursionError:
        raise ValueError("a message is nested too deeply") from None
