"""Asks the kernel whether a process works."""

import contextlib
import socket
import struct
from collections.abc import Iterator

from papilio import _proc

_LEAST_LOAD = 0.03  # of one processor
_LEAST_BYTES = 1 << 16  # per second
_OTHER_THREADS = 0.1  # their weight, because those of the backend also run in a rank that hangs
# From linux/sock_diag.h, inet_diag.h and tcp.h
_SOCK_DIAG, _BY_FAMILY, _DUMP, _ESTABLISHED, _INFO = 4, 20, 0x301, 1 << 1, 2
_INODE_AT, _ATTRIBUTES_AT, _BYTES_AT = 84, 88, 124


def _work_of(pid: int) -> float:
    """It grows by more than 1 per second while the process computes, reads or writes."""
    seconds = _proc.processor_seconds(pid, pid) + _OTHER_THREADS * _proc.processor_seconds(pid)
    return seconds / _LEAST_LOAD + _proc.bytes_moved(pid) / _LEAST_BYTES


def _sockets_of(pid: int) -> Iterator[int]:
    return (int(name[8:-1]) for name in _proc.open_files(pid) if name.startswith("socket:["))


def _connections(family: int) -> Iterator[bytes]:
    """The kernel's description of each TCP connection."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _SOCK_DIAG) as kernel:
        kernel.settimeout(1.0)
        query = struct.pack("BBBxI48x", family, socket.IPPROTO_TCP, 1 << (_INFO - 1), _ESTABLISHED)
        kernel.send(struct.pack("IHH8x", 16 + len(query), _BY_FAMILY, _DUMP) + query)
        while replies := kernel.recv(1 << 16):
            while replies:
                size, kind = struct.unpack_from("IH", replies)
                if kind != _BY_FAMILY:
                    return
                yield replies[:size]
                replies = replies[(size + 3) & ~3 :]


def _traffic(inodes: set[int]) -> dict[int, int]:
    """The bytes of each of these sockets, which /proc/PID/io omits for send() and recv()."""
    traffic = {}
    for family in (socket.AF_INET, socket.AF_INET6):
        with contextlib.suppress(OSError, struct.error):
            for reply in _connections(family):
                (inode,) = struct.unpack_from("I", reply, _INODE_AT)
                at = _ATTRIBUTES_AT
                while inode in inodes and at < len(reply):
                    size, kind = struct.unpack_from("HH", reply, at)
                    if kind == _INFO:
                        traffic[inode] = sum(struct.unpack_from("QQ", reply, at + _BYTES_AT))
                    at += max((size + 3) & ~3, 4)
    return traffic


class Meter:
    """Follows one process and its descendants."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._work = 0.0
        self._traffic: dict[int, int] = {}

    def has_worked(self, elapsed: float) -> bool:
        """Since the previous call. Each connection counts alone, because the backend's heartbeats
        to many ranks would add up."""
        family = list(_proc.family(self._pid))
        work, self._work = self._work, sum(map(_work_of, family))
        if abs(self._work - work) > elapsed:
            return True
        before = self._traffic
        self._traffic = _traffic({inode for pid in family for inode in _sockets_of(pid)})
        moved = (count - before.get(inode, 0) for inode, count in self._traffic.items())
        return max(moved, default=0) > _LEAST_BYTES * elapsed
