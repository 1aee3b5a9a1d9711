"""A TCPStore client whose calls have a time limit.

TCPStore waits for a reply indefinitely if the server's host vanishes without closing the socket.
The calls therefore run on a thread, which is abandoned if the server stops replying.
"""

import concurrent.futures
import queue
import socket
import threading
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch.distributed as dist

_LIMIT = 10.0  # seconds without a reply to any call
_SLICE = 0.25  # the limit is counted in slices, so that a suspended process does not exceed it
_PROBE = 2.0  # seconds for a TCP handshake


class Unreachable(dist.DistNetworkError):
    """The store does not reply."""


class Client:
    """Thread-safe. Calls run in order, and after one has failed, all raise Unreachable.

    A client with ``workers`` counts as one of the workers that a starting server waits for.
    Calls also fail once ``has_moved()`` says that the job has another store.
    """

    def __init__(
        self, host: str, port: int, workers: int | None = None, has_moved: Callable[[], bool] = bool
    ) -> None:
        self.is_refused = False  # the host has answered that nothing listens there
        self._has_moved = has_moved
        self._replies = 0
        self._address = host, port
        self._failure: str | None = None
        self._calls: queue.SimpleQueue = queue.SimpleQueue()
        threading.Thread(
            target=self._serve, args=(workers,), name="papilio-store", daemon=True
        ).start()

    def __enter__(self) -> "Client":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _serve(self, workers: int | None) -> None:
        try:
            # TCPStore would log a stack trace for each failed attempt.
            with socket.create_connection(self._address, _PROBE) as probe:
                # Of a name's several addresses, TCPStore would try only the first.
                reached = socket.getnameinfo(probe.getpeername(), socket.NI_NUMERICHOST)[0]
            port = self._address[1]
            store = dist.TCPStore(reached, port, workers, timeout=timedelta(seconds=_LIMIT))
            while (call := self._calls.get()) and not self._failure:
                result, method, arguments = call
                result.set_result(getattr(store, method)(*arguments))
                self._replies += 1
        except (OSError, RuntimeError, UnicodeError) as error:
            self.is_refused = isinstance(error, ConnectionRefusedError)
            self.close(str(error).partition("\n")[0])

    def post(self, method: str, *arguments: Any) -> concurrent.futures.Future:
        """Calls a method of TCPStore without waiting for it."""
        result: concurrent.futures.Future = concurrent.futures.Future()
        if not self._failure:
            self._calls.put((result, method, arguments))
        return result

    def call(self, method: str, *arguments: Any) -> Any:
        result = self.post(method, *arguments)
        silence = 0.0
        while silence < _LIMIT:
            if self._has_moved():
                self.close("the store has moved to a spare node")
            if self._failure:
                break
            replies = self._replies
            if concurrent.futures.wait([result], _SLICE).done:
                return result.result()
            silence = silence + _SLICE if replies == self._replies else 0.0
        self.close(f"no reply within {_LIMIT:g} s")
        host, port = self._address
        raise Unreachable(f"{host}:{port}: {self._failure}")

    def text(self, key: str) -> str:
        """Returns the entry, or an empty string if there is none."""
        return self.call("get", key).decode(errors="replace") if self.call("check", [key]) else ""

    def claim(self, key: str, value: str) -> str:
        """Creates the entry unless it exists, and returns what it then holds."""
        return self.call("compare_set", key, "", value).decode(errors="replace")

    def close(self, why: str = "the connection is closed") -> None:
        self._failure = self._failure or why
        self._calls.put(None)
