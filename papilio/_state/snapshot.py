"""A training state as a description and a list of tensors, for transfers and checkpoints.

The order of the tensors depends only on the keys, so several donors can serve pieces of one state.
Tensors are referenced and never copied as a whole, and a receiver writes into its own tensors.
A DTensor is described with its full shape and its layout, but only its shard is read or written.
"""

import bisect
import itertools
import json
import math
import zlib
from collections.abc import Iterator, Mapping
from threading import current_thread, main_thread
from typing import Any

import torch

from papilio import _native
from papilio._backend.group.grid import Grid
from papilio._backend.runtime import _progress
from papilio._state import dtensors, layouts, tree
from papilio._state.checksum import bytes_of, checksum

_LARGE = 1 << 16  # elements


def _offsets(tensors: list[torch.Tensor]) -> list[int]:
    """Where each tensor begins among all bytes, and where the last one ends."""
    return [0, *itertools.accumulate(dtensors.local(tensor).nbytes for tensor in tensors)]


def _bytes_within(tensor: torch.Tensor, start: int, stop: int) -> torch.Tensor:
    """Of a tensor that is not contiguous, only the rows in that range are copied."""
    if tensor.is_contiguous():
        return bytes_of(tensor)[start:stop]
    row = tensor.nbytes // len(tensor)
    return bytes_of(tensor[start // row : -(-stop // row)])[start % row :][: stop - start]


def _overlaps(
    tensors: list[torch.Tensor], offsets: list[int], start: int, stop: int
) -> Iterator[tuple[torch.Tensor, slice]]:
    """Yields the bytes of each tensor within that range of all bytes, and their place in it."""
    first = bisect.bisect_right(offsets, start) - 1
    for index in range(first, min(bisect.bisect_left(offsets, stop), len(tensors))):
        offset = offsets[index]
        low, high = max(start, offset), min(stop, offsets[index + 1])
        if low < high:
            data = _bytes_within(dtensors.local(tensors[index]), low - offset, high - offset)
            yield data, slice(low - start, high - start)


def _read(tensors: list[torch.Tensor], offsets: list[int], start: int, stop: int) -> torch.Tensor:
    piece = torch.empty(stop - start, dtype=torch.uint8, device="cpu")
    for data, place in _overlaps(tensors, offsets, start, stop):
        piece[place].copy_(data)
    return piece


def _with_progress(tensors: list[torch.Tensor]) -> Iterator[torch.Tensor]:
    """The training does not wait for what other threads compute."""
    for tensor in tensors:
        yield tensor
        if tensor.numel() >= _LARGE and current_thread() is main_thread():
            _progress.advance("comparing the state")


class Snapshot:
    """This rank's state. It is valid until the tensors change."""

    def __init__(
        self, state: Any, grid: Grid | None = None, owners: Mapping[int, Any] | None = None
    ) -> None:
        """``owners`` has the parameter of each tensor of an optimizer's state, by its ``id()``."""
        self.grid = grid
        self._owners = owners or {}
        self._sharded: list[layouts.Entry] = []
        self._admitted: set[tuple] = set()  # meshes with placements
        self.tensors: list[torch.Tensor] = []
        self.paths: list[list[str]] = []  # of each tensor; tied weights have several
        self._numbers: dict[tuple, int] = {}
        self._taken: set[str] = set()
        encoder = tree.Encoder(self._add)
        self.nodes = self._encode(encoder, state)
        self.skipped, self.opaque, self.objects = encoder.skipped, encoder.opaque, encoder.objects
        self._offsets = _offsets(self.tensors)
        self.nbytes = self._offsets[-1]

    def _encode(self, encoder: tree.Encoder, state: Any) -> Any:
        return encoder.encode(state)

    def _add(self, tensor: torch.Tensor, path: str) -> int:
        while path in self._taken:  # the keys 1 and "1", for example
            path += "'"
        self._taken.add(path)
        if is_sharded := dtensors.is_sharded(tensor):
            self._admit(tensor, path)
        memory = (
            tensor.device,
            dtensors.address(tensor) or path,
            tensor.dtype,
            tensor.shape,
            tensor.stride(),
        )
        number = self._numbers.setdefault(memory, len(self.tensors))
        if number == len(self.tensors):
            is_detached = is_sharded and not tensor.requires_grad  # which takes long for a DTensor
            self.tensors.append(tensor if is_detached else tensor.detach())
            self.paths.append([])
            if is_sharded:
                owner = self._owners.get(id(tensor))
                self._sharded.append(layouts.Entry(self.paths[-1], self.tensors[-1], owner))
        self.paths[number].append(path)
        return number

    def _admit(self, tensor: Any, path: str) -> None:
        if (layout := (tensor.device_mesh, tuple(tensor.placements))) not in self._admitted:
            dtensors.require_replicas(tensor, self.grid.replica if self.grid else None, path)
            self._admitted.add(layout)

    def slots(self) -> list[list]:
        return [[str(t.dtype), t.shape, p] for t, p in zip(self.tensors, self.paths, strict=True)]

    def description(self) -> bytes:
        sharded = {"layouts": layouts.describe(self._sharded)} if self._sharded else {}
        return json.dumps({"nodes": self.nodes, "tensors": self.slots(), **sharded}).encode()

    def read(self, start: int, stop: int) -> torch.Tensor:
        return _read(self.tensors, self._offsets, start, stop)

    def digest(self) -> int:
        """52 bits, exact in a float64, that differ when a tensor, a name or a value does."""
        return self._digest_with(checksum(_with_progress(self.tensors)))

    def stored_digest(self) -> int:
        """Like ``digest()``, but checkpoints hold it, so its value must never change."""
        total, add = 0, _native.load().payload_checksum
        for tensor in self.tensors:
            total = add(dtensors.local(tensor).cpu().contiguous(), total)
        return self._digest_with(total)

    def _digest_with(self, of_tensors: int) -> int:
        return (zlib.crc32(self.description()) & 0xFFFFF) << 32 | of_tensors

    def digest_of_integers(self) -> int:
        """Covers positions and generator states, but no running averages."""
        values = json.loads(json.dumps(self.nodes), parse_float=bool, parse_constant=bool)
        exact = [t for t in self.tensors if not (t.is_floating_point() or dtensors.is_sharded(t))]
        return zlib.crc32(repr(values).encode(), checksum(exact))

    def pack(self) -> bytes:
        return self.description() + b"\n" + self.read(0, self.nbytes).numpy().tobytes()


class Received:
    """Another state, whose bytes go into the tensors of ``own`` wherever these fit."""

    def __init__(self, description: bytes, own: Snapshot, most_bytes: float = math.inf) -> None:
        """Raises ValueError, before anything is allocated, for a description that is malformed or
        that needs more than ``most_bytes`` of new memory."""
        mine = {
            (tensor.dtype, tuple(tensor.shape), tuple(paths)): tensor
            for tensor, paths in zip(own.tensors, own.paths, strict=True)
            if dtensors.local(tensor).is_contiguous() and not tensor.is_inference()
        }
        try:
            loaded = json.loads(description)
            self._nodes = loaded["nodes"]
            slots = [(tree.dtype_named(d), tuple(s), tuple(p)) for d, s, p in loaded["tensors"]]
            new = [slot for slot in slots if slot not in mine]
            if not all(type(size) is int and size >= 0 for _, shape, _ in new for size in shape):
                raise ValueError("its description has an invalid shape")
            by_path = {p: t for t, paths in zip(own.tensors, own.paths, strict=True) for p in paths}
            described = loaded.get("layouts", {})
            self._local_shapes = {path: tuple(entry["local"]) for path, entry in described.items()}
            described = described or layouts.from_dimensions(loaded.get("shards", {}), by_path)
            for _, shape, paths in new:  # a resumed model may have another dtype and sharding
                path = paths[0] if paths else ""
                if path.startswith("model.") and path in by_path and by_path[path].shape == shape:
                    described[path] = {"like": path}
            plans = {
                slot: layouts.Plan(
                    *slot[:2], described.get(slot[2][0]) if slot[2] else None, by_path
                )
                for slot in new
            }
        except (LookupError, TypeError, AttributeError, RecursionError) as error:
            raise ValueError(f"its description is malformed ({error!r})") from error
        needed = sum(plans[slot].nbytes for slot in new)
        if needed > most_bytes:
            raise ValueError(
                f"it needs {needed} bytes, but this host has {most_bytes} bytes available"
            )
        mine |= {slot: plan.create() for slot, plan in plans.items()}
        self.paths = [paths for _, _, paths in slots]
        self.tensors = [mine[slot] for slot in slots]
        self._offsets = _offsets(self.tensors)
        self.nbytes = self._offsets[-1]

    def require_same_shards(self) -> None:
        """Raises ValueError unless this rank's part of each tensor is as large as the sender's."""
        for tensor, paths in zip(self.tensors, self.paths, strict=True):
            own = tuple(dtensors.local(tensor).shape)
            if paths and (theirs := self._local_shapes.get(paths[0], tuple(tensor.shape))) != own:
                raise ValueError(f"its part of {paths[0]} has the shape {theirs} instead of {own}")

    def read(self, start: int, stop: int) -> torch.Tensor:
        return _read(self.tensors, self._offsets, start, stop)

    def write(self, start: int, piece: torch.Tensor) -> None:
        for data, place in _overlaps(self.tensors, self._offsets, start, start + piece.numel()):
            data.copy_(piece[place])

    def keys(self) -> list[str]:
        """The keys of a state that is a dict."""
        return [key for key, _ in self._nodes[1]]

    def get(self, key: str, own: Any = None) -> Any:
        return tree.decode(dict(self._nodes[1])[key], own, self.tensors)


def unpack(packed: bytes) -> Received:
    """The reverse of ``Snapshot.pack()``."""
    description, _, data = packed.partition(b"\n")
    received = Received(description, Snapshot(None), len(data))
    received.write(0, tree.as_tensor(data))
    return received
