"""A volunteer's requests to the reception of an open job."""

import contextlib
import socket
from collections.abc import Iterator, Sequence
from typing import Any

from papilio._internet.open import channel, manifest
from papilio._internet.open.channel import Channel
from papilio._internet.open.manifest import Manifest
from papilio._ledger.display import plain
from papilio._membership.invitations import addresses, invitation
from papilio._membership.invitations.join_code import JoinCode
from papilio._miners.rules import messages

_CONNECT, _ANSWER = 10.0, 60.0  # seconds
_LARGEST_ANSWER = 256 << 10  # bytes


class Unreachable(Exception):
    """A later call may succeed."""


def _expect(link: Channel, wanted: str) -> tuple[Any, bytes]:
    kind, value, data = link.receive(_ANSWER)
    if kind == "refusal":
        raise ValueError(f"the job refuses this host: {plain(str(value)[:500])}")
    if kind != wanted:
        raise ValueError("the founder has sent something that this host has not asked for")
    return value, data


def _pieces(link: Channel, size: int) -> Iterator[bytes]:
    while size:
        _, piece = _expect(link, "piece")
        if not 0 < len(piece) <= size:
            raise ValueError("the founder has sent more bytes than the manifest lists")
        size -= len(piece)
        yield piece


class Caller:
    """Methods raise Unreachable, or ValueError with a message for the user."""

    def __init__(self, code: JoinCode, seed: bytes) -> None:
        self._code, self._context = code, channel.context(code.owner, seed)

    def _connect(self, address: str) -> socket.socket:
        return socket.create_connection(addresses.split(address), _CONNECT)

    @contextlib.contextmanager
    def _call(self, kind: str, digest: str, name: str = "", proof: str = "") -> Iterator[Channel]:
        failures, is_founder = [], False
        for address in self._code.addresses:
            try:
                with self._connect(address) as connection:
                    link = Channel(connection, self._context.dial(), _LARGEST_ANSWER)
                    if not (is_founder := link.shake_hands(_CONNECT) == self._code.owner):
                        raise ConnectionError("the program there does not have the owner's key")
                    link.send(kind, [channel.PROTOCOL, digest, name, proof])
                    yield link
                    return
            except OSError as error:
                failures.append(f"{address}: {error.strerror or error}")
                if is_founder:
                    break
        raise Unreachable("; ".join(failures))

    def fetch_manifest(self, known: Manifest | None = None) -> Manifest:
        with self._call("manifest", known.digest if known else "") as link:
            if (
                not 0
                <= (size := messages.read(int, _expect(link, "manifest")[0]))
                <= manifest.LARGEST
            ):
                raise ValueError(f"the job's manifest exceeds {manifest.LARGEST >> 20} MiB")
            signed = bytearray()
            for piece in _pieces(link, size):
                signed += piece
        return known if known and not size else manifest.verify(self._code.owner, bytes(signed))

    def apply(self, digest: str, name: str = "", proof: str = "") -> invitation.Invitation:
        with self._call("apply", digest, name, proof) as link:
            invited = invitation.parse(messages.read(str, _expect(link, "invitation")[0]))
        if invited.owner != self._code.owner or invited.ranks or invited.allow_pickle:
            raise ValueError("the founder has sent an invitation to another kind of job")
        return invited

    def download(
        self, agreed: Manifest, wanted: Sequence[tuple[int, int]]
    ) -> Iterator[tuple[int, bytes]]:
        """Takes rising indices of files with the offsets from which they are missing."""
        with self._call("files", agreed.digest) as link:
            _expect(link, "ready")
            for start in range(0, len(wanted), channel.FILES_PER_REQUEST):
                link.send("get", some := wanted[start : start + channel.FILES_PER_REQUEST])
                for index, offset in some:
                    for piece in _pieces(link, agreed.files[index].size - offset):
                        yield index, piece
