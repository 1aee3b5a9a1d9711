"""How a job began, for a rank that is restarted: it runs the same script, alone until it is let in,
and its collectives give it what its predecessor got, objects that rank 0 broadcast among them.

Each member leaves that at the store, below the group's place: ``start/RANK``.
"""

import base64
import warnings
from typing import Any

from papilio import _torch_compat
from papilio._groups import _backend
from papilio._runtime import _signed
from papilio._store import keeper

_recalled: dict[str, list[tuple[str, list[bytes]]]] = {}  # by the name of the group


def _key(backend) -> str:
    return f"{backend._membership()['place']}/start/{backend.rank()}"


def leave(backend, store) -> None:
    """What the collectives so far have given this member."""
    results = [
        [op, [base64.b64encode(output).decode() for output in outputs]]
        for op, outputs in backend._first_results()
    ]
    _signed.write(backend, keeper.shared(store), _key(backend), results)


def recall(backend) -> None:
    """Before the first collective of a restarted rank."""
    results = _signed.read(backend, keeper.shared(backend._store), _key(backend))
    if results is None:
        return  # its predecessor ended before anybody could come back
    entries = [(op, [base64.b64decode(output) for output in outputs]) for op, outputs in results]
    backend._recall(entries)
    if not _recalled:
        _torch_compat.receive_own_objects(_has_objects)
    _recalled[backend._group_name] = entries


def _has_objects(group: Any, count: int) -> bool:
    """Whether the next two results are the sizes and the bytes of so many broadcast objects."""
    try:
        backend = _backend(group)
    except ValueError:  # the group has another backend
        return False
    position = backend._recall_position()
    if position is None:
        return False
    match _recalled[backend._group_name][position : position + 2]:
        case [("broadcast", [sizes]), ("broadcast", [data])]:
            return len(sizes) == 8 * count and sum(memoryview(sizes).cast("q")) == len(data)
        case [("broadcast", _), ("broadcast", [])]:
            warnings.warn(
                f"papilio: rank {backend.rank()} was restarted, and the objects that it broadcast "
                "before were too large to keep, so its new ones may differ from the other ranks'; "
                "broadcast a seed or a path instead",
                stacklevel=1,
            )
    return False
