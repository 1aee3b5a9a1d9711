"""Moves a training state from donors to a member that lacks it.

The receiver asks (REQUEST), each donor answers from its live tensors. One thread per donor takes
pieces from a common list, so a faster donor gives more, and the others give what a dying one owed.
"""

import contextlib
import pathlib
import queue
import re
import sys
import threading
from typing import Any

import torch

from papilio._elastic.snapshot import Received, Snapshot
from papilio._elastic.tree import as_tensor
from papilio._errors import PapilioError, PeerFailed

MOST_DONORS = 3
_PIECE = 8 << 20  # bytes
_LARGEST_SKELETON = 256 << 20  # bytes; a model with 100,000 tensors needs about 20 MiB
_REQUEST, _ANSWER = 0, 1  # channels
_SKELETON, _RANGE, _DONE = 0, 1, 2


class Donor:
    """Serves one receiver on a thread of its own. The state must not change meanwhile."""

    def __init__(self, backend, receiver: int, state: Snapshot):
        self._backend = backend
        self._receiver = receiver
        self._skeleton = as_tensor(state.description())
        self._state = state
        self.thread = threading.Thread(
            target=self._serve, name=f"papilio-donor-{receiver}", daemon=True
        )
        self.thread.start()

    def _serve(self) -> None:
        try:
            while self._answer():
                pass
        except PapilioError:
            pass  # the receiver is gone, or the group is
        except RuntimeError as error:
            print(f"papilio: cannot send state to rank {self._receiver}: {error}", file=sys.stderr)

    def _answer(self) -> bool:
        request = torch.zeros(3, dtype=torch.int64)
        self._backend._recv_state(request, self._receiver, _REQUEST).wait()
        kind, start, stop = request.tolist()
        if kind == _SKELETON:
            size = torch.tensor([self._skeleton.numel()])
            self._backend._send_state(size, self._receiver, _ANSWER).wait()
            self._backend._send_state(self._skeleton, self._receiver, _ANSWER).wait()
        elif kind == _RANGE and 0 <= start < stop <= min(self._state.nbytes, start + _PIECE):
            self._backend._send_state(self._state.read(start, stop), self._receiver, _ANSWER).wait()
        return kind in (_SKELETON, _RANGE)


def _ask(backend, donor: int, kind: int, start: int = 0, stop: int = 0) -> None:
    backend._send_state(torch.tensor([kind, start, stop]), donor, _REQUEST).wait()


def _available_memory() -> int:
    """The bytes that this host can still provide, or its container's limit if that is lower."""
    text = pathlib.Path("/proc/meminfo").read_text()
    available = 1024 * sum(map(int, re.findall(r"(?:MemAvailable|SwapFree): +(\d+)", text)))
    for limit in ("memory.max", "memory/memory.limit_in_bytes"):  # cgroup v2 and v1
        with contextlib.suppress(OSError, ValueError):
            available = min(available, int(pathlib.Path("/sys/fs/cgroup", limit).read_text()))
    return available


def _skeleton_of(backend, donor: int) -> bytes:
    _ask(backend, donor, _SKELETON)
    size = torch.zeros(1, dtype=torch.int64)
    backend._recv_state(size, donor, _ANSWER).wait()
    if not 0 < int(size) <= _LARGEST_SKELETON:
        raise ValueError(
            f"it announces {int(size)} bytes outside tensors, and the limit is {_LARGEST_SKELETON}"
        )
    skeleton = torch.zeros(int(size), dtype=torch.uint8)
    backend._recv_state(skeleton, donor, _ANSWER).wait()
    return skeleton.numpy().tobytes()


class _Fetch:
    """The pieces that are missing, and the donors that still give some."""

    def __init__(self, backend, state: Received):
        self.backend = backend
        self.state = state
        self.pieces: queue.SimpleQueue = queue.SimpleQueue()
        self.lost: dict = {}  # donor -> error
        self.missing = state.nbytes  # bytes
        self._lock = threading.Lock()
        for start in range(0, state.nbytes, _PIECE):
            self.pieces.put((start, min(start + _PIECE, state.nbytes)))

    def take_from(self, donor: int) -> None:
        piece = None
        try:
            while True:
                try:
                    piece = self.pieces.get_nowait()
                except queue.Empty:
                    break
                _ask(self.backend, donor, _RANGE, *piece)
                part = torch.empty(piece[1] - piece[0], dtype=torch.uint8)
                self.backend._recv_state(part, donor, _ANSWER).wait()
                self.state.write(piece[0], part)
                piece = None
                with self._lock:
                    self.missing -= part.numel()
        except Exception as error:  # noqa: BLE001 - whatever it is, the piece did not come
            self.lost[donor] = error
            if piece is not None:
                self.pieces.put(piece)

    def run(self, donors: list) -> None:
        while self.missing:
            alive = [donor for donor in donors if donor not in self.lost]
            if not alive:
                raise next(iter(self.lost.values()))
            threads = [threading.Thread(target=self.take_from, args=(d,)) for d in alive]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()


def _offers(backend: Any, donors: list[int], own: Snapshot) -> tuple[Received, list[int]]:
    """Returns room for the first acceptable state, and the donors whose state has its layout."""
    error = PeerFailed("papilio: no member holds a state")
    skeletons, received = {}, None
    for donor in donors:
        try:
            skeleton = _skeleton_of(backend, donor)
            received = received or Received(skeleton, own, _available_memory())
            skeletons[donor] = skeleton
        except PeerFailed as failure:
            error = failure
        except ValueError as why:
            error = PeerFailed(
                f"papilio: the state of rank {donor} was refused: {why}; check that both ranks run "
                "the same program and that this host has enough memory"
            )
            error.ranks, error.reason = (donor,), "corrupt"
    if received is None:
        raise error
    first = next(iter(skeletons.values()))
    return received, [donor for donor, skeleton in skeletons.items() if skeleton == first]


def receive(backend: Any, donors: list[int], own: Snapshot) -> Received:
    """Overwrites ``own`` with the donors' state. After PeerFailed it is partly overwritten."""
    try:
        with torch.device("cpu"):
            received, alike = _offers(backend, donors, own)
        _Fetch(backend, received).run(alike)
        return received
    finally:
        for donor in donors:
            with contextlib.suppress(PapilioError), torch.device("cpu"):
                _ask(backend, donor, _DONE)
