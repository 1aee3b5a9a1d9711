"""A blocking TLS connection between an applicant and the founder's reception.

Both ends issue their own tickets under a key that anybody can derive from the join code. TLS thus
proves only the two public keys, and the job's ranks refuse these tickets. The reception uses the
owner's key, which the applicant compares with the code.
"""

import hashlib
import socket
import struct
import time
from typing import Any

from papilio import _native
from papilio._miners.rules import messages

PROTOCOL = 1
PIECE = 64 << 10  # bytes of a file in one message
LARGEST_REQUEST = 16 << 10  # bytes
FILES_PER_REQUEST = 256
LONGEST_NAME, LONGEST_PROOF = 48, 1024  # bytes
_OVERHEAD = 8 << 10  # bytes of TLS around a message, or of a handshake
_LENGTH = struct.Struct("<I")


def context(owner: bytes, seed: bytes) -> Any:
    keys, root = _native.keys(), hashlib.sha256(b"papilio applicants 1\0" + owner).digest()
    ticket = keys.issue_ticket(root, keys.public_key(root), 0, 0, 0, True, "")
    return keys.TlsContext(keys.public_key(root), ticket, root, seed)


def check_application(name: str, proof: str) -> None:
    for flag, text, most in (("name", name, LONGEST_NAME), ("proof", proof, LONGEST_PROOF)):
        if not text.isprintable() or len(text.encode()) > most:
            raise ValueError(f"--{flag} must be one printable line of at most {most} bytes")


class Channel:
    """Methods raise OSError, or ValueError if the other end breaks the protocol."""

    def __init__(self, connection: socket.socket, session: Any, largest: int) -> None:
        """``largest`` limits the bytes of a message from the other end."""
        self._socket, self._session, self._largest = connection, session, largest
        self._input = bytearray()
        self._allowance, self._deadline = 0, 0.0
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def _expect(self, seconds: float) -> None:
        self._allowance, self._deadline = self._largest + _OVERHEAD, time.monotonic() + seconds

    def _write(self, plain: bytes) -> None:
        if (left := self._deadline - time.monotonic()) <= 0:
            raise TimeoutError("timed out")
        self._socket.settimeout(left)
        if data := self._session.encrypt(plain):
            self._socket.sendall(data)

    def _read(self) -> None:
        self._write(b"")
        if self._allowance <= 0:
            raise ValueError("a message is too large")
        if not (data := self._socket.recv(self._allowance)):
            raise ConnectionError("it has closed the connection")
        self._allowance -= len(data)
        self._input += self._session.decrypt(data)

    def shake_hands(self, seconds: float) -> bytes:
        """Returns the public key of the other end."""
        self._expect(seconds)
        while (key := self._session.peer_key()) is None:
            self._read()
        return key

    def send(self, kind: str, value: Any = None, data: bytes = b"", seconds: float = 60) -> None:
        body = messages.pack(kind, value, data)
        self._expect(seconds)
        self._write(_LENGTH.pack(len(body)) + body)

    def _take(self, count: int) -> bytes:
        while len(self._input) < count:
            self._read()
        data = bytes(self._input[:count])
        del self._input[:count]
        return data

    def receive(self, seconds: float) -> tuple[str, Any, bytes]:
        self._expect(seconds)
        (length,) = _LENGTH.unpack(self._take(_LENGTH.size))
        if length > self._largest:
            raise ValueError("a message is too large")
        return messages.unpack(self._take(length))
