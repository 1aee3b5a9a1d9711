"""The link of a member that is one host. It uses Unix sockets, and needs no store."""

import atexit
import contextlib
import hashlib
import json
import os
import secrets
import select
import socket
import struct
import time
from typing import Any

from papilio._backend.runtime import _supervisor
from papilio._diloco.model.member_link import MemberLink, has_script_failed
from papilio._errors import DeadlineExceeded, PeerFailed

_OF_THE_JOB = ("MASTER_ADDR", "MASTER_PORT", "PAPILIO_INVITATION")
_RETRY = 0.05  # seconds
_LARGEST = 1 << 16  # bytes of a packet
_GOODBYE = b"g"
_PROGRESS = b"p"


def _new_socket() -> socket.socket:
    return socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)


def _is_ours(link: socket.socket) -> bool:
    """An address without a file has no permissions, so any user can use it."""
    credentials = link.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
    return struct.unpack("3i", credentials)[1] == os.getuid()


def _send(link: socket.socket, rows: list) -> None:
    line = json.dumps(rows).encode() + b"\n"
    for start in range(0, len(line), _LARGEST):
        link.send(line[start : start + _LARGEST])


def _receive(link: socket.socket) -> list:
    """Raises ValueError if the other rank has ended."""
    line = bytearray()
    while not line.endswith(b"\n") and (packet := link.recv(_LARGEST)):
        line += packet
    return json.loads(line)


class HostLink(MemberLink):
    """The first rank has two sockets to each other one: for messages, and to see it end."""

    def __init__(self, rank: int, ranks: list[int], wait: float) -> None:
        """Blocks until all of these ranks have called it."""
        super().__init__(rank, ranks, wait)
        self._links: dict[int, socket.socket] = {}
        self._lifelines: dict[int, socket.socket] = {}
        self._departed: set[int] = set()  # they have said goodbye
        self._progress_at = 0.0  # of any other rank
        job = repr((os.getuid(), ranks, *map(os.environ.get, _OF_THE_JOB)))
        address = f"\0papilio-host-{hashlib.sha256(job.encode()).hexdigest()[:32]}"
        try:
            (self._accept if rank == ranks[0] else self._connect)(address, time.monotonic() + wait)
        except TimeoutError:
            raise DeadlineExceeded(
                f"papilio: rank {rank} has waited {wait:g} s for ranks {ranks}; call host_mesh() "
                "on all of them, and restart them together"
            ) from None
        for lifeline in self._lifelines.values():
            lifeline.setblocking(False)
        self.token = self.gather("the start", secrets.token_hex(16))[0]  # names these processes
        atexit.register(self._say_goodbye)
        os.register_at_fork(after_in_child=self._forget)
        if self._links:
            _supervisor.add(self._look)

    def _accept(self, address: str, deadline: float) -> None:
        with _new_socket() as listener:
            listener.bind(address)
            listener.listen()
            while len(self._lifelines) < len(self.ranks) - 1:
                listener.settimeout(max(deadline - time.monotonic(), _RETRY))
                link, _ = listener.accept()
                if _is_ours(link):
                    rank, descriptors, *_ = socket.recv_fds(link, _LARGEST, 1)
                    for descriptor in descriptors:
                        os.set_inheritable(descriptor, False)
                        self._links[int(rank)] = link
                        self._lifelines[int(rank)] = socket.socket(fileno=descriptor)

    def _connect(self, address: str, deadline: float) -> None:
        while time.monotonic() < deadline:
            link = _new_socket()
            if link.connect_ex(address) == 0 and _is_ours(link):
                first = self.ranks[0]
                self._links[first], (self._lifelines[first], theirs) = link, socket.socketpair()
                with theirs:
                    socket.send_fds(link, [b"%d" % self._rank], [theirs.fileno()])
                return
            link.close()
            time.sleep(_RETRY)
        raise TimeoutError

    def _exchange(self, what: str, value: Any, limit: float) -> list:
        rows, other = [[what, value]], self.ranks[0]
        try:
            for other, link in sorted(self._links.items()):
                link.settimeout(limit)
                if other < self._rank:
                    _send(link, rows)
                    rows = []
                self._await_message(link, limit)
                rows += _receive(link)
            for link in self._links.values() if self._rank == self.ranks[0] else ():
                _send(link, rows)
        except TimeoutError:
            raise PeerFailed(self._explain(f"rank {other} has not reached {what}")) from None
        except (OSError, ValueError):
            raise PeerFailed(self._explain(f"rank {other} has ended")) from None
        return rows

    def _await_message(self, link: socket.socket, limit: float) -> None:
        began = time.monotonic()
        poller = select.poll()
        poller.register(link, select.POLLIN)
        while not poller.poll(1000 * min(limit, _supervisor.LOOK)):
            if time.monotonic() > max(began, self._progress_at) + limit:
                raise TimeoutError

    def _find_lost(self) -> int | None:
        for rank in self._lifelines.keys() - self._departed:
            try:
                news = self._lifelines[rank].recv(_LARGEST)
            except BlockingIOError:
                continue
            except OSError:
                return rank
            if not news:
                return rank
            if _GOODBYE in news:
                self._departed.add(rank)
            else:
                self._progress_at = time.monotonic()
                self._tell(_PROGRESS, except_for=rank)
        return None

    def _show_progress(self) -> None:
        self._tell(_PROGRESS)

    def _say_goodbye(self) -> None:
        if not has_script_failed():
            self._tell(_GOODBYE)

    def _tell(self, news: bytes, except_for: int | None = None) -> None:
        for rank, lifeline in self._lifelines.items():
            if rank != except_for:
                with contextlib.suppress(OSError):
                    lifeline.send(news)

    def _forget(self) -> None:
        """A data loader's worker would keep the sockets open after this process has died."""
        for link in (*self._links.values(), *self._lifelines.values()):
            link.close()
