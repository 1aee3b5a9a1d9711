"""A miner's TLS connection to a validator, for asyncio. It needs no torch."""

import asyncio
import collections
import contextlib
import itertools
import socket
import struct
import time
from collections.abc import Callable, Container, Mapping
from typing import Any, cast

from papilio import _native
from papilio._job.transfer.library import Missing
from papilio._miners.rules import messages

_PREFIX = struct.Struct("<IB")  # a frame's length and kind; see csrc/control/connection.hpp
_REFUSAL, _CLIENT = 2, 20
_FINAL = b"[final] "  # marks a refusal; see csrc/control/clients/clients.cpp
_LARGEST = 1 << 20  # bytes of a frame
_UNSENT = 64 << 10  # bytes that wait in the kernel, so that a report overtakes most of an upload
_WINDOW = 4 << 20  # bytes of the parts that have been requested; a validator buffers twice that
_LEAST_PART = 16 << 10  # bytes with which a request counts


class Connection(asyncio.Protocol):
    def __init__(
        self,
        session: Any,
        revoked: Container[int],
        hello: bytes,
        on_message: Callable[["Connection", str, Any], None],
    ) -> None:
        """``on_message`` gets the kind "end", with the reason, once the connection has ended."""
        self.rank = self.serial = -1  # of the validator
        self.address = ""
        self.heard = time.monotonic()
        self.sent = 0  # bytes
        self.why = ""  # it has ended
        self.answered = asyncio.Event()  # it has a rank, or has ended
        self._session, self._revoked, self._hello = session, revoked, hello
        self._on_message = on_message
        self._transport: asyncio.Transport | None = None
        self._input = bytearray()
        self._writable = asyncio.Event()
        self._requests: dict[int, asyncio.Future] = {}
        self._numbers = itertools.count()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        if self.why:  # it was closed while it dialled
            return self._transport.abort()
        options = {_native.keys().TCP_NOTSENT_LOWAT: struct.pack("i", _UNSENT)}
        for option, value in (options | {socket.TCP_CONGESTION: b"bbr"}).items():
            with contextlib.suppress(OSError):
                transport.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, option, value)
        self._writable.set()
        self._write(b"")

    def connection_lost(self, exc: Exception | None) -> None:
        self.close(str(exc or "it has closed the connection"))

    def pause_writing(self) -> None:
        self._writable.clear()

    def resume_writing(self) -> None:
        self._writable.set()

    def data_received(self, data: bytes) -> None:
        self.heard = time.monotonic()
        try:
            self._input += self._session.decrypt(data)
            self._write(b"")
            if self.serial < 0 and (peer := self._session.peer()):
                self.serial, is_miner = peer
                if is_miner or self.serial in self._revoked:
                    raise ConnectionError("the member there is no validator")
                self._frame(self._hello)
            while len(self._input) >= _PREFIX.size and not self.why:
                length, kind = _PREFIX.unpack_from(self._input)
                if length > _LARGEST:
                    raise ValueError("a message is too large")
                if len(self._input) < (end := _PREFIX.size + length):
                    break
                body = bytes(self._input[_PREFIX.size : end])
                del self._input[:end]
                self._on_frame(kind, body)
        except (ConnectionError, ValueError, TypeError, LookupError) as error:
            self.close(str(error))

    def _on_frame(self, frame: int, body: bytes) -> None:
        if frame == _REFUSAL:
            why = body.removeprefix(_FINAL).decode(errors="replace")
            return self._on_message(self, "refusal", {"why": why, "final": body.startswith(_FINAL)})
        kind, value, data = messages.unpack(body)
        if kind == "ping":
            self.send("pong", value)
        elif kind != "part":
            self._on_message(self, kind, value)
        elif (request := self._requests.pop(value[0], None)) and not request.done():
            request.set_result((value[1], data))

    def _write(self, plain: bytes) -> None:
        if self._transport and not self.why and (data := self._session.encrypt(plain)):
            self._transport.write(data)
            self.sent += len(data)

    def _frame(self, body: bytes) -> None:
        self._write(_PREFIX.pack(len(body), _CLIENT) + body)

    def send(self, kind: str, value: Any = None, data: bytes = b"") -> None:
        self._frame(messages.pack(kind, value, data))

    async def send_when_free(self, kind: str, value: Any, data: bytes) -> None:
        await self._writable.wait()
        self.send(kind, value, data)

    def close(self, why: str, flush: bool = False) -> None:
        if self.why:
            return
        self.why = "".join(filter(str.isprintable, why[:500])) or "it has ended"
        if self._transport:
            self._transport.close() if flush else self._transport.abort()
        self._writable.set()
        self.answered.set()
        for request in self._requests.values():
            if not request.done():
                request.set_result((-1, b""))
        self._on_message(self, "end", self.why)

    def _ask(self, name: str, index: int) -> asyncio.Future:
        number = next(self._numbers)
        request = self._requests[number] = asyncio.get_running_loop().create_future()
        self.send("get", [number, name, index])
        return request

    async def _answer(self, name: str, request: asyncio.Future) -> tuple[int, bytes]:
        count, data = (-1, b"") if self.why and not request.done() else await request
        if count < 0:
            raise ConnectionError(self.why) if self.why else Missing(f"it does not have {name}")
        return count, data

    async def get(self, name: str, index: int) -> tuple[int, bytes]:
        """Returns the number of parts, and one of them. Raises ConnectionError."""
        return await self._answer(name, self._ask(name, index))

    async def get_each(
        self, name: str, sizes: Mapping[int, int], take: Callable[[int, bytes], object]
    ) -> None:
        """``sizes`` has the most bytes of each wanted part, by its index."""
        waiting = collections.deque(sizes)
        asked: collections.deque[tuple[int, asyncio.Future]] = collections.deque()
        room = _WINDOW
        while waiting or asked:
            while waiting and room > 0:
                index = waiting.popleft()
                room -= max(sizes[index], _LEAST_PART)
                asked.append((index, self._ask(name, index)))
            index, request = asked.popleft()
            take(index, (await self._answer(name, request))[1])
            room += max(sizes[index], _LEAST_PART)

    async def get_all(self, name: str) -> list[bytes]:
        """No part may be larger than the first one."""
        count, first = await self.get(name, 0)
        parts = [first] * count
        await self.get_each(name, dict.fromkeys(range(1, count), len(first)), parts.__setitem__)
        return parts
