"""How a job began, for a rank that is restarted: it runs the same script, alone until it is let in,
and its collectives give it what its predecessor got, objects that rank 0 broadcast among them.

Each member leaves that at the store, below the group's place: ``start/RANK``.
"""

import base64

from papilio._runtime import _signed
from papilio._store import keeper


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
    backend._recall(
        [(op, [base64.b64decode(output) for output in outputs]) for op, outputs in results]
    )
