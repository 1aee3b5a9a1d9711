"""Moves a training state from donors to a member that lacks it.

The receiver asks (REQUEST), each donor answers from its live tensors. One thread per donor takes
pieces from a common list, so a faster donor gives more, and the others give what a dying one owed.
In a group with links, the receiver first compares hashes and selects the pieces that it lacks.
"""

import collections
import concurrent.futures
import contextlib
import itertools
import pathlib
import re
import threading
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch

from papilio import _native
from papilio._backend.group.group import Group
from papilio._errors import PapilioError, PeerFailed
from papilio._job.transfer import pieces
from papilio._log import logger
from papilio._state.snapshot import Received, Snapshot
from papilio._state.tree import as_tensor

_PIECE = 8 << 20  # bytes
_TURNS = 4  # requests per donor at least, where links may differ in speed
_LARGEST_SKELETON = 256 << 20  # bytes; a model with 100,000 tensors needs about 20 MiB
_REQUEST, _ANSWER = 0, 1  # channels
_SKELETON, _RANGE, _DONE, _NAMES, _SELECT = range(5)


class Donor:
    """Serves one receiver on a thread of its own. The state must not change meanwhile."""

    def __init__(self, group: Group, receiver: int, state: Snapshot):
        self._group = group
        self._receiver = receiver
        self._skeleton = as_tensor(state.description())
        self._state = state
        self._selected: Snapshot | pieces.Selection = state  # what the ranges refer to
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
        except torch.OutOfMemoryError:  # the receiver would wait for this rank
            device = next(tensor.device for tensor in self._state.tensors if tensor.is_cuda)
            why = f"ran out of memory while it sent the state to rank {self._receiver}"
            _native.load().exit_for_device(device, why)
        except RuntimeError as error:
            logger.error(f"papilio: cannot send state to rank {self._receiver}: {error}")

    def _answer(self) -> bool:
        request = torch.zeros(3, dtype=torch.int64)
        self._group.receive_state(request, self._receiver, _REQUEST).wait()
        kind, start, stop = request.tolist()
        if kind == _SKELETON:
            size = torch.tensor([self._skeleton.numel()])
            self._group.send_state(size, self._receiver, _ANSWER).wait()
            self._group.send_state(self._skeleton, self._receiver, _ANSWER).wait()
        elif kind == _NAMES:
            names = as_tensor(b"".join(pieces.named(self._state)))
            self._group.send_state(names, self._receiver, _ANSWER).wait()
        elif kind == _SELECT:
            every = pieces.split(self._state)
            wanted = torch.zeros(len(every), dtype=torch.uint8)
            self._group.receive_state(wanted, self._receiver, _REQUEST).wait()
            chosen = list(itertools.compress(every, wanted.tolist()))
            self._selected = pieces.Selection(self._state, chosen)
        elif kind == _RANGE and 0 <= start < stop <= min(self._selected.nbytes, start + _PIECE):
            part = self._selected.read(start, stop)
            self._group.send_state(part, self._receiver, _ANSWER).wait()
        return kind in (_SKELETON, _RANGE, _NAMES, _SELECT)


def _ask(group: Group, donor: int, kind: int, start: int = 0, stop: int = 0) -> None:
    group.send_state(torch.tensor([kind, start, stop]), donor, _REQUEST).wait()


def _ask_all(donors: list[int], ask: Callable[[int], Any]) -> dict[int, concurrent.futures.Future]:
    """Asks them at the same time, because all members wait for each round trip."""
    with concurrent.futures.ThreadPoolExecutor(max(len(donors), 1)) as pool:
        return {donor: pool.submit(ask, donor) for donor in donors}


def available_memory() -> int:
    """The bytes that this host can still provide, or its container's limit if that is lower."""
    text = pathlib.Path("/proc/meminfo").read_text()
    available = 1024 * sum(map(int, re.findall(r"(?:MemAvailable|SwapFree): +(\d+)", text)))
    for limit in ("memory.max", "memory/memory.limit_in_bytes"):  # cgroup v2 and v1
        with contextlib.suppress(OSError, ValueError):
            available = min(available, int(pathlib.Path("/sys/fs/cgroup", limit).read_text()))
    return available


def _skeleton_of(group: Group, donor: int) -> bytes:
    _ask(group, donor, _SKELETON)
    size = torch.zeros(1, dtype=torch.int64)
    group.receive_state(size, donor, _ANSWER).wait()
    if not 0 < int(size) <= _LARGEST_SKELETON:
        raise ValueError(
            f"it announces {int(size)} bytes outside tensors, and the limit is {_LARGEST_SKELETON}"
        )
    skeleton = torch.zeros(int(size), dtype=torch.uint8)
    group.receive_state(skeleton, donor, _ANSWER).wait()
    return skeleton.numpy().tobytes()


def fetch(parts: Iterable, donors: list, take: Callable[[Any, Any], None]) -> None:
    """Calls ``take(donor, part)`` until it has succeeded for each part, on a thread per entry of
    ``donors``. A donor that fails is not asked again; the first error is raised if all have."""
    missing = collections.deque(parts)
    lost: dict[Any, Exception] = {}

    def take_from(donor: Any) -> None:
        while donor not in lost:
            try:
                part = missing.popleft()
            except IndexError:
                return
            try:
                take(donor, part)
            except Exception as error:  # noqa: BLE001 - whatever it is, the part did not come
                lost[donor] = error
                missing.append(part)

    try:
        while missing:
            if not (alive := [donor for donor in donors if donor not in lost]):
                raise next(iter(lost.values()))
            threads = [threading.Thread(target=take_from, args=(donor,)) for donor in alive]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()
    finally:
        missing.clear()  # after Ctrl-C, the exit would wait for the whole download


def _fill(group: Group, donors: list[int], target: Received | pieces.Selection, step: int) -> None:
    def take(donor: int, start: int) -> None:
        stop = min(start + step, target.nbytes)
        _ask(group, donor, _RANGE, start, stop)
        part = torch.empty(stop - start, dtype=torch.uint8)
        group.receive_state(part, donor, _ANSWER).wait()
        target.write(start, part)

    fetch(range(0, target.nbytes, step), donors, take)


def _select(
    group: Group, donors: list[int], received: Received, own: Snapshot, early: Mapping[bytes, bytes]
) -> pieces.Selection:
    """Fills in the pieces that this rank has, and tells the donors which ones remain.

    A donor that fails to hear it is removed from ``donors``.
    """
    every = pieces.split(received)
    names = torch.zeros(len(every) * pieces.NAME, dtype=torch.uint8)
    _ask(group, donors[0], _NAMES)
    answer = group.receive_state(names, donors[0], _ANSWER)
    mine = pieces.named(own)
    answer.wait()
    wanted = []
    for piece, row in zip(every, names.numpy().reshape(-1, pieces.NAME), strict=True):
        name = row.tobytes() if row.tobytes().startswith(piece.label) else b""
        data = early.get(name) or early.get(piece.label, b"")
        fetched = len(data) == piece.size
        if same := mine.get(name):
            if received.tensors[piece.tensor] is not own.tensors[same.tensor]:
                received.write(piece.start, own.read(same.start, same.stop))
        elif fetched:
            received.write(piece.start, as_tensor(data))
        wanted.append(not (same or fetched))

    def tell(donor: int) -> None:
        _ask(group, donor, _SELECT)
        group.send_state(torch.tensor(wanted, dtype=torch.uint8), donor, _REQUEST).wait()

    for donor, told in _ask_all(donors, tell).items():
        try:
            told.result()
        except PeerFailed:
            donors.remove(donor)
            if not donors:
                raise
    return pieces.Selection(received, list(itertools.compress(every, wanted)))


def _offers(group: Group, donors: list[int], own: Snapshot) -> tuple[Received, list[int]]:
    """Returns room for the first acceptable state, and the donors whose state has its layout."""
    error = PeerFailed("papilio: no member holds a state")
    skeletons, received = {}, None
    for donor, answer in _ask_all(donors, lambda donor: _skeleton_of(group, donor)).items():
        try:
            skeleton = answer.result()
            if received is None:
                offered = Received(skeleton, own, available_memory())
                offered.require_same_shards()
                received = offered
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


def receive(
    group: Group, donors: list[int], own: Snapshot, early: Mapping[bytes, bytes] | None = None
) -> Received:
    """Overwrites ``own`` with the donors' state. After PeerFailed it is partly overwritten.

    Unless ``early`` is None, pieces that it or ``own`` holds under the same name are not fetched.
    Nor are those that ``early`` holds under their label alone, for which an older value will do.
    """
    try:
        with torch.device("cpu"):
            received, alike = _offers(group, donors, own)
            if early is None or not received.nbytes:
                _fill(group, alike, received, _PIECE)
            else:
                rest = _select(group, alike, received, own, early)
                step = max(rest.nbytes // (_TURNS * len(alike)), pieces.SIZE)
                _fill(group, alike, rest, min(step, _PIECE))
        return received
    finally:
        for donor in donors:
            with contextlib.suppress(PapilioError), torch.device("cpu"):
                _ask(group, donor, _DONE)
