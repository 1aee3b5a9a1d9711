"""Requests and notices between the processes of a job, over their links.

A message is its kind, the number of the call, the length of the topic, the topic and the payload.
The links authenticate the sender, but a handler must still check what that sender may do.
"""

import atexit
import collections
import contextlib
import itertools
import os
import queue
import struct
import threading
import time
from collections.abc import Callable, Iterable
from typing import Any

Handler = Callable[[str, bytes], bytes | None]

_HEAD = struct.Struct("<BQB")
_NOTICE, _CALL, _REPLY, _REFUSAL, _UNSERVED = range(5)
LARGEST = (1 << 20) - _HEAD.size - 255  # bytes of a payload
_BACKLOG = 32  # unhandled messages of one sender on one topic; further ones are refused
_LOOK = 0.1  # seconds after which a waiting thread checks whether it should end

_lock = threading.Lock()
_mails: dict[str, "Mail"] = {}  # by the record of the engine


class Refused(ConnectionError):
    """The other process has received the call, and its handler has raised an exception."""


class Unserved(Refused):
    """The other process has no handler for the topic."""


class Mail:
    """Thread-safe. Each topic's messages are handled in order, and delay no other topic."""

    def __init__(self, network: Any) -> None:
        self.closed = False
        # Takes the sender and the topic, before a handler gets the message. It must not wait.
        self.admits: Callable[[str, str], bool] = lambda sender, topic: True
        self._network = network
        self._lock = threading.Lock()
        self._handlers: dict[str, Handler] = {}
        self._backlogs: dict[str, collections.deque] = {}  # of the topics that have a thread
        self._calls: dict[tuple[str, int], queue.SimpleQueue] = {}
        self._numbers = itertools.count(1)
        self._threads: list[threading.Thread] = []
        self.spawn(self._dispatch)

    def spawn(self, target: Callable[..., object], *arguments: Any) -> threading.Thread:
        """Starts a thread that must end soon after ``closed`` is set. The exit waits for it,
        because a thread that returns from the extension afterwards would abort the process."""
        thread = threading.Thread(target=target, args=arguments, name="papilio-mail", daemon=True)
        with self._lock:
            thread.start()
            self._threads = [*(one for one in self._threads if one.is_alive()), thread]
        return thread

    def serve(self, topic: str, handler: Handler | None) -> None:
        """``handler(sender, payload)`` returns the reply, where None stands for an empty one, or
        raises an exception to refuse the message. Without a handler, the service ends."""
        if handler is None:
            self._handlers.pop(topic, None)
        else:
            self._handlers[topic] = handler

    def notify(self, record: str, topic: str, payload: bytes) -> bool:
        """Does not wait. Returns False if the link has ended or its queue is full."""
        return self._post(record, _NOTICE, 0, topic, payload)

    def call(
        self,
        record: str,
        topic: str,
        payload: bytes,
        timeout: float,
        wanted: Callable[[], bool] = lambda: True,
    ) -> bytes:
        """Returns the reply. Raises TimeoutError, Refused, or ConnectionError once the link has
        ended or ``wanted()`` is false. All of these are OSErrors."""
        number, deadline = next(self._numbers), time.monotonic() + timeout
        replies = self._calls[record, number] = queue.SimpleQueue()
        try:
            if not self._post(record, _CALL, number, topic, payload):
                raise ConnectionError("the link to the member has ended or is congested")
            return self._await(record, replies, deadline, wanted)
        finally:
            del self._calls[record, number]

    def call_all(
        self, records: Iterable[str], topic: str, payload: bytes, timeout: float
    ) -> dict[str, bytes]:
        """Calls all at once, and returns the replies that have come in time."""
        number, deadline = next(self._numbers), time.monotonic() + timeout
        calls: dict[str, queue.SimpleQueue] = {record: queue.SimpleQueue() for record in records}
        self._calls.update({(record, number): replies for record, replies in calls.items()})
        found = {}
        try:
            for record in [r for r in calls if self._post(r, _CALL, number, topic, payload)]:
                with contextlib.suppress(OSError):
                    found[record] = self._await(record, calls[record], deadline, lambda: True)
        finally:
            for record in calls:
                del self._calls[record, number]
        return found

    def _await(
        self, record: str, replies: queue.SimpleQueue, deadline: float, wanted: Callable[[], bool]
    ) -> bytes:
        possible = True
        while possible or not replies.empty():
            with contextlib.suppress(queue.Empty):
                kind, reply = replies.get(timeout=min(_LOOK, max(deadline - time.monotonic(), 0)))
                if kind == _REPLY:
                    return reply
                why = "".join(filter(str.isprintable, reply[:500].decode(errors="replace")))
                raise (Unserved if kind == _UNSERVED else Refused)(why)
            if time.monotonic() >= deadline:
                raise TimeoutError("the member did not reply in time")
            link = self.links().get(record)  # the call has started it, so a missing one has ended
            ended = link is None or link["state"] == "ended"
            possible = not (ended or self.closed) and wanted()
        raise ConnectionError("the member has left")

    def links(self) -> dict[str, dict]:
        """The open and the recently ended links, by record. None are left at the engine's end."""
        with contextlib.suppress(RuntimeError):
            return {} if self.closed else {link["record"]: link for link in self._network.links()}
        return {}

    def _post(self, record: str, kind: int, number: int, topic: str, payload: bytes) -> bool:
        if len(payload) > LARGEST:
            raise ValueError(f"a message has {len(payload)} bytes, and the limit is {LARGEST}")
        name = topic.encode()
        message = _HEAD.pack(kind, number, len(name)) + name + payload
        with contextlib.suppress(RuntimeError):  # the engine has ended
            return not self.closed and self._network.post(record, message)
        return False

    def _dispatch(self) -> None:
        with contextlib.suppress(RuntimeError):  # the engine has ended
            while not self.closed:
                if received := self._network.receive(_LOOK):
                    self._on_message(*received)
        self.closed = True
        self._handlers.clear()

    def _on_message(self, sender: str, message: bytes) -> None:
        if len(message) < _HEAD.size:
            return
        kind, number, length = _HEAD.unpack_from(message)
        topic = message[_HEAD.size : _HEAD.size + length].decode(errors="replace")
        payload = message[_HEAD.size + length :]
        if kind not in (_NOTICE, _CALL):
            if (replies := self._calls.get((sender, number))) and replies.empty():
                replies.put((kind, payload))
        elif (handler := self._handlers.get(topic)) is None:
            if kind == _CALL:
                self._post(sender, _UNSERVED, number, "", b"the member does not offer this service")
        elif not self.admits(sender, topic):
            if kind == _CALL:
                self._post(sender, _REFUSAL, number, "", b"another key has used this invitation")
        elif not self._enqueue(topic, (sender, kind, number, handler, payload)) and kind == _CALL:
            self._post(sender, _REFUSAL, number, "", b"the member has too many open requests")

    def _enqueue(self, topic: str, entry: tuple) -> bool:
        with self._lock:
            idle = topic not in self._backlogs
            backlog = self._backlogs.setdefault(topic, collections.deque())
            if sum(other[0] == entry[0] for other in backlog) >= _BACKLOG:
                return False
            backlog.append(entry)
        if idle:
            self.spawn(self._work, topic)
        return True

    def _work(self, topic: str) -> None:
        while not self.closed:
            with self._lock:
                if not self._backlogs[topic]:
                    del self._backlogs[topic]
                    return
                sender, kind, number, handler, payload = self._backlogs[topic].popleft()
            try:
                reply = handler(sender, payload)
                if kind == _CALL:
                    self._post(sender, _REPLY, number, "", reply or b"")
            except Exception as error:  # no message may end the service
                if kind == _CALL:
                    why = str(error)[:500].encode(errors="replace")
                    self._post(sender, _REFUSAL, number, "", why)

    def close(self) -> None:
        self.closed = True
        deadline = time.monotonic() + 2.0
        for thread in self._threads:
            thread.join(max(deadline - time.monotonic(), 0))


def of(network: Any) -> Mail:
    """The one Mail of that network's engine."""
    record = network.record
    with _lock:
        if record not in _mails:
            _mails[record] = Mail(network)
        return _mails[record]


@atexit.register  # before the package registers its own handler, so this one runs after it
def _close_all() -> None:
    for mail in list(_mails.values()):
        mail.close()


def _forget() -> None:
    """The threads and the links stay in the parent of a forked process."""
    for mail in _mails.values():
        mail.closed = True


os.register_at_fork(after_in_child=_forget)
