"""Moves a training state from donors to a member that lacks it.

The receiver asks (REQUEST), each donor answers from its live tensors. One thread per donor takes
pieces from a common list, so a faster donor gives more, and the others give what a dying one owed.

The receiver first finds out what it has already. With links, it compares the names of all pieces.
Elsewhere it compares a sample of each large tensor, and then the fingerprints of those whose
samples are equal, so that trained tensors are not read an additional time.
"""

import collections
import concurrent.futures
import contextlib
import functools
import itertools
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import torch

from papilio import _native, _proc
from papilio._backend.group.group import Group
from papilio._backend.runtime import _progress
from papilio._errors import PapilioError, PeerFailed
from papilio._job.transfer import fingerprints, pieces
from papilio._log import logger
from papilio._state import dtensors
from papilio._state.snapshot import Received, Snapshot
from papilio._state.tree import as_tensor

_PIECE = 24 << 20  # bytes of a request
_LINK_PIECE = 8 << 20
_TURNS = 4  # requests per donor at least, where links may differ in speed
_LARGEST_SKELETON = 256 << 20  # bytes; a model with 100,000 tensors needs about 20 MiB
_REQUEST, _ANSWER = 0, 1  # channels
_SKELETON, _RANGE, _DONE, _NAMES, _SELECT, _SAMPLES, _FINGERPRINT = range(7)
_PAGE = 4096  # names per request
_COMPARED = 32 << 10  # bytes of the smallest tensor that is compared instead of sent
_SAMPLE = 1 << 10  # bytes


def _sample(state: Snapshot, extent: range) -> torch.Tensor:
    middle = extent.start + len(extent) // 2
    return state.read(middle, middle + _SAMPLE)


class _Hashes:
    """What the donors of one snapshot have computed, so that all receivers cost one pass."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._known: dict[tuple[int, int], torch.Tensor] = {}

    def get(self, kind: int, index: int, compute: Callable[[int], torch.Tensor]) -> torch.Tensor:
        with self._lock:
            if (kind, index) not in self._known:
                self._known[kind, index] = compute(index)
            return self._known[kind, index]


_hashes: weakref.WeakKeyDictionary[Snapshot, _Hashes] = weakref.WeakKeyDictionary()


class Donor:
    """Serves one receiver on a thread of its own. The state must not change meanwhile."""

    def __init__(self, group: Group, receiver: int, state: Snapshot):
        self._group = group
        self._receiver = receiver
        self._skeleton = as_tensor(state.description())
        self._state = state
        self._memory = pieces.Memory(state)
        self._hashes = _hashes.setdefault(state, _Hashes())
        self._selected: pieces.Selection | None = None  # the ranges refer to it, if there is one
        self._unsent = state.nbytes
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
        extents = self._memory.extents
        size = (self._selected or self._state).nbytes
        if kind == _SKELETON:
            self._send(torch.tensor([self._skeleton.numel()]))
            self._send(self._skeleton)
        elif kind == _NAMES and start in range(0, len(self._pieces), _PAGE):
            self._send(self._hashes.get(kind, start, self._names_from))
        elif kind == _SELECT:
            wanted = torch.zeros(len(self._pieces), dtype=torch.uint8)
            self._group.receive_state(wanted, self._receiver, _REQUEST).wait()
            chosen = list(itertools.compress(self._pieces, wanted.tolist()))
            self._selected = pieces.Selection(self._state, chosen)
        elif kind == _SAMPLES and (large := [e for e in extents if len(e) >= _COMPARED]):
            self._send(torch.stack([_sample(self._state, extent) for extent in large]))
        elif kind == _FINGERPRINT and 0 <= start < len(extents) and extents[start]:
            self._send(self._hashes.get(kind, start, self._fingerprint_of))
        elif kind == _RANGE and 0 <= start < stop <= min(size, start + _PIECE):
            self._send_range(range(start, stop))
            self._unsent -= stop - start
            if self._unsent >= 0:  # a receiver that asks for ever makes no progress
                _progress.advance("sending the state")
        else:
            return False
        return True

    def _send(self, answer: torch.Tensor) -> None:
        self._group.send_state(answer, self._receiver, _ANSWER).wait()

    @functools.cached_property
    def _pieces(self) -> list[pieces.Piece]:
        return pieces.split(self._state)

    def _names_from(self, first: int) -> torch.Tensor:
        names = b"".join(pieces.names(self._state, self._pieces[first : first + _PAGE]))
        _progress.advance("hashing the state")
        return as_tensor(names)

    def _fingerprint_of(self, index: int) -> torch.Tensor:
        return fingerprints.of(self._state.tensors[index])

    def _send_range(self, part: range) -> None:
        if self._selected:
            return self._send(self._selected.read(part.start, part.stop))
        with contextlib.ExitStack() as waits:
            for within, view in self._memory.messages(part):
                data = self._state.read(within.start, within.stop) if view is None else view
                waits.callback(self._group.send_state(data, self._receiver, _ANSWER).wait)


def _ask(group: Group, donor: int, kind: int, start: int = 0, stop: int = 0) -> None:
    group.send_state(torch.tensor([kind, start, stop]), donor, _REQUEST).wait()


def _ask_all(donors: list[int], ask: Callable[[int], Any]) -> dict[int, concurrent.futures.Future]:
    """Asks them at the same time, because all members wait for each round trip."""
    with concurrent.futures.ThreadPoolExecutor(max(len(donors), 1)) as pool:
        return {donor: pool.submit(ask, donor) for donor in donors}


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
                _progress.advance("receiving the state")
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


def _divided(extent: range, step: int) -> Iterator[range]:
    return (extent[at : at + step] for at in range(0, len(extent), step))


def _fill(group: Group, donors: list[int], target: pieces.Selection, step: int) -> None:
    def take(donor: int, part: range) -> None:
        data = torch.empty(len(part), dtype=torch.uint8)
        _ask(group, donor, _RANGE, part.start, part.stop)
        group.receive_state(data, donor, _ANSWER).wait()
        target.write(part.start, data)

    fetch(_divided(range(target.nbytes), step), donors, take)


def _keep_equal(group: Group, donors: list[int], received: Received, own: Snapshot) -> set[int]:
    """Fills in the tensors that this rank has, and returns their indices."""
    large = [index for index, e in enumerate(pieces.extents(received)) if len(e) >= _COMPARED]
    mine = {
        (*paths, tensor.dtype, dtensors.local(tensor).shape): (tensor, extent)
        for paths, tensor, extent in zip(own.paths, own.tensors, pieces.extents(own), strict=True)
    }
    candidates = {}
    for index in large:
        target = dtensors.local(received.tensors[index])
        if found := mine.get((*received.paths[index], target.dtype, target.shape)):
            candidates[index] = found
    equal: set[int] = set()
    if not candidates:
        return equal
    samples = torch.zeros(len(large), _SAMPLE, dtype=torch.uint8)

    def take_samples(donor: int, _: None) -> None:
        _ask(group, donor, _SAMPLES)
        group.receive_state(samples, donor, _ANSWER).wait()

    def compare(donor: int, index: int) -> None:
        tensor, extent = candidates[index]
        theirs = fingerprints.room_for(len(extent))
        _ask(group, donor, _FINGERPRINT, index)
        answer = group.receive_state(theirs, donor, _ANSWER)
        try:
            ours = fingerprints.of(tensor)
        finally:
            answer.wait()
        if torch.equal(ours, theirs):
            if received.tensors[index] is not tensor:
                dtensors.local(received.tensors[index]).copy_(dtensors.local(tensor))
            equal.add(index)

    fetch([None], donors, take_samples)
    alike = [
        index
        for index, sample in zip(large, samples, strict=True)
        if index in candidates and torch.equal(sample, _sample(own, candidates[index][1]))
    ]
    fetch(alike, donors, compare)
    return equal


def _fill_tensors(group: Group, donors: list[int], received: Received, skipped: set[int]) -> None:
    memory = pieces.Memory(received)

    def take(donor: int, part: range) -> None:
        messages = dict(memory.messages(part))
        targets = {
            within: torch.empty(len(within), dtype=torch.uint8) if view is None else view
            for within, view in messages.items()
        }
        _ask(group, donor, _RANGE, part.start, part.stop)
        with contextlib.ExitStack() as waits:  # also after an error, none may still be written
            for data in targets.values():
                waits.callback(group.receive_state(data, donor, _ANSWER).wait)
        for within, view in messages.items():
            if view is None:
                received.write(within.start, targets[within])

    gaps = [memory.extents[index] for index in sorted(skipped)]
    starts = [0, *(gap.stop for gap in gaps)]
    stops = [*(gap.start for gap in gaps), received.nbytes]
    fetch(
        (part for run in map(range, starts, stops) for part in _divided(run, _PIECE)), donors, take
    )


def _names_of(group: Group, donor: int, count: int) -> torch.Tensor:
    names = torch.zeros(count, pieces.NAME, dtype=torch.uint8)
    for first in range(0, count, _PAGE):
        _ask(group, donor, _NAMES, first)
        group.receive_state(names[first : first + _PAGE].view(-1), donor, _ANSWER).wait()
        _progress.advance("comparing the state")
    return names


def _select(
    group: Group, donors: list[int], received: Received, own: Snapshot, early: Mapping[bytes, bytes]
) -> pieces.Selection:
    """Fills in the pieces that this rank has, and tells the donors which ones remain.

    A donor that fails to hear it is removed from ``donors``.
    """
    every = pieces.split(received)
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        names = pool.submit(_names_of, group, donors[0], len(every))
        mine = pieces.named(own)
    wanted = []
    for piece, row in zip(every, names.result().numpy(), strict=True):
        name = row.tobytes() if row.tobytes().startswith(piece.label) else b""
        data = early.get(name) or early.get(piece.label, b"")
        fetched = len(data) == piece.size
        if same := mine.get(name):
            if received.tensors[piece.tensor] is not own.tensors[same.tensor]:
                received.write(piece.start, own.read(same.start, same.stop))
        elif fetched:
            received.write(piece.start, as_tensor(data))
        wanted.append(not (same or fetched))
        _progress.advance("comparing the state")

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
                offered = Received(skeleton, own, _proc.available_memory())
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

    What ``own`` holds already is not fetched. ``early`` is None without links. Its pieces
    count too, even those under their label alone, for which an older value will do.
    """
    try:
        with torch.device("cpu"):
            received, alike = _offers(group, donors, own)
            if early is None or not received.nbytes:
                _fill_tensors(group, alike, received, _keep_equal(group, alike, received, own))
            else:
                rest = _select(group, alike, received, own, early)
                step = max(rest.nbytes // (_TURNS * len(alike)), pieces.SIZE)
                _fill(group, alike, rest, min(step, _LINK_PIECE))
        return received
    finally:
        for donor in donors:
            with contextlib.suppress(PapilioError), torch.device("cpu"):
                _ask(group, donor, _DONE)
