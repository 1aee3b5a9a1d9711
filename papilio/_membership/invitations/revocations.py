"""The list of revoked invitations. The owner signs it and only adds to it, so the longest wins."""

import base64
import struct

from papilio import _native

_PURPOSE = b"papilio revocations 1\0"
_SIGNATURE = 64  # bytes


def sign(owner_seed: bytes, serials: list[int]) -> str:
    if not serials:
        return ""
    body = struct.pack(f"<{len(serials)}I", *serials)
    return base64.b64encode(_native.keys().sign(owner_seed, _PURPOSE + body) + body).decode()


def verify(owner: bytes, signed: str) -> list[int]:
    """Returns the serial numbers, or raises ValueError."""
    if not signed:
        return []
    data = base64.b64decode(signed)
    signature, body = data[:_SIGNATURE], data[_SIGNATURE:]
    # Padding would make an old list look longer than the current one.
    canonical = body and base64.b64encode(data).decode() == signed
    if not canonical or not _native.keys().verify(owner, _PURPOSE + body, signature):
        raise ValueError("the list of revoked invitations is not signed by the job's owner")
    return [serial for (serial,) in struct.iter_unpack("<I", body)]


def newest(*signed: str) -> str:
    return max(signed, key=len)
