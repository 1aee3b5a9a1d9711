"""Encodes the state of a dataset or a loader, from which another process can continue a stream."""

from typing import Any

from papilio._state.snapshot import Snapshot, unpack

EVERY = 16  # batches
_LARGEST = 256 << 10  # bytes


def pack(**values: Any) -> bytes:
    """It is empty if the values cannot travel."""
    snapshot = Snapshot(values)
    packed = b"" if snapshot.skipped or snapshot.nbytes > _LARGEST else snapshot.pack()
    return packed if len(packed) <= _LARGEST else b""


def values_of(mark: bytes) -> dict[str, Any]:
    received = unpack(mark)
    keys = received.keys()
    return {key: received.get(key) for key in keys}
