"""Stores tensors in pieces, each with a checksum, so that a rank handles only its own shards.

Each piece is an archive of ``torch.save()``, which ``torch.distributed.checkpoint`` can read. Our
own index says where the values lie within the archive, so a resume reads them in place.
"""

import contextlib
import dataclasses
import math
import os
import pathlib
import pickle
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, BinaryIO, NamedTuple

import numpy as np
import torch

from papilio import _native
from papilio._backend.runtime import _progress
from papilio._state import dtensors, tree
from papilio._state.checksum import bytes_of

_PIECE = 16 << 20  # bytes
# A flush shows no progress until it ends, and a mounted bucket uploads the whole file for each one.
_FILE = 128 << 20


@dataclasses.dataclass
class Shard:
    """A box within a tensor."""

    names: Sequence[str]  # tied weights have several
    shape: Sequence[int]  # of the whole tensor
    corner: Sequence[int]
    values: torch.Tensor


class _Piece(NamedTuple):
    corner: list[int]
    shape: list[int]
    file: str  # empty in a snapshot, which is a single file
    archive: list[int]  # its offset and length
    offset: int  # of the values
    checksum: int


# The "names", "dtype", "shape" and "pieces" of each tensor, by its first name. It is valid JSON.
Index = dict[str, dict[str, Any]]


def shard_of(tensor: torch.Tensor, names: Sequence[str]) -> Shard:
    """Raises ValueError if this rank's part of a DTensor is not a box."""
    corner = [span.start for span in dtensors.held(tensor)][: tensor.ndim]
    return Shard(names, tensor.shape, corner, dtensors.local(tensor))


def _checksum(data: torch.Tensor) -> int:
    return _native.load().payload_checksum(data, 0)


# Writing.


def _split(
    values: torch.Tensor, corner: Sequence[int], dim: int = 0
) -> Iterator[tuple[torch.Tensor, Sequence[int]]]:
    if values.nbytes <= _PIECE:
        yield values, corner
        return
    rows = max(1, _PIECE * values.shape[dim] // values.nbytes)
    for index, part in enumerate(values.split(rows, dim)):
        moved = [*corner[:dim], corner[dim] + index * rows, *corner[dim + 1 :]]
        yield from _split(part, moved, dim + 1)


class _Archive:
    """What ``torch.save()`` writes before and after the values of a tensor."""

    def __init__(self, data: torch.Tensor, dtype: torch.dtype, shape: Sequence[int]) -> None:
        self.head = bytearray()
        self.tail = bytearray()
        self._current = self.head
        self._values = (data.data_ptr(), len(data))
        if len(data):  # of a view, torch would save the whole storage
            tensor = torch.from_numpy(data.numpy()).view(dtype).view(shape)
        else:
            tensor = torch.empty(shape, dtype=dtype, device="cpu")
        torch.save(tensor, self)  # type: ignore[arg-type]
        if len(data) and not self.tail:
            raise RuntimeError("this version of torch does not store a tensor's bytes as they are")

    def write(self, part: memoryview) -> int:
        address, size = self._values
        if len(part) == size and np.frombuffer(part, np.uint8).ctypes.data == address:
            self._current = self.tail
        else:
            self._current += part
        return len(part)

    def flush(self) -> None:
        """``torch.save()`` requires it of a file."""


def _append(file: BinaryIO, name: str, values: torch.Tensor, corner: Sequence[int]) -> _Piece:
    data = bytes_of(values.resolve_conj().resolve_neg().cpu())
    archive = _Archive(data, values.dtype, values.shape)
    start = file.tell()
    checksum = _checksum(data)
    file.writelines([archive.head, data.numpy().data, archive.tail])
    extent = [start, file.tell() - start]
    return _Piece([*corner], [*values.shape], name, extent, start + len(archive.head), checksum)


def _divide(shards: Iterable[Shard]) -> tuple[Index, list[tuple[str, torch.Tensor, Sequence[int]]]]:
    """Returns an index without pieces, and the name, the values and the corner of each piece."""
    index: Index = {}
    parts = []
    for shard in shards:
        entry = {"names": shard.names, "dtype": str(shard.values.dtype), "shape": [*shard.shape]}
        index[shard.names[0]] = {**entry, "pieces": []}
        if shard.values.numel() or not math.prod(shard.shape):
            parts += [(shard.names[0], *part) for part in _split(shard.values, shard.corner)]
    return index, parts


class IndexInPlace:
    """Of contiguous tensors within a mapped file, which begins at the address ``origin``."""

    def __init__(self, tensors: Mapping[str, torch.Tensor], origin: int) -> None:
        shards = (Shard([name], one.shape, [0] * one.ndim, one) for name, one in tensors.items())
        self._index, parts = _divide(shards)
        self._pieces = []
        for name, values, corner in parts:
            offset = values.data_ptr() - origin if values.numel() else 0
            fields = list(_Piece([*corner], [*values.shape], "", [], offset, 0))
            self._index[name]["pieces"].append(fields)
            self._pieces.append((fields, values))

    def with_checksums(self) -> Index:
        """It is valid until the next call."""
        for fields, values in self._pieces:
            fields[-1] = _checksum(values)
        return self._index


def write(
    folder: pathlib.Path, position: int, shards: Sequence[Shard], advance: Callable[[], None]
) -> Index:
    """Calls ``advance`` after each piece and each flush."""
    index, queue = _divide(shards)
    queue.reverse()
    count = 0
    while queue:
        name = f"__{position}_{count}.distcp"
        with open(folder / name, "wb") as file:
            while queue and file.tell() < _FILE:
                key, values, corner = queue.pop()
                index[key]["pieces"].append(_append(file, name, values, corner))
                advance()
            file.flush()
            os.fsync(file.fileno())
        advance()
        count += 1
    return index


def _pieces(entry: Mapping[str, Any]) -> list[_Piece]:
    return [_Piece(*fields) for fields in entry["pieces"]]


def merge(indexes: Iterable[Index]) -> Index:
    """Raises ValueError unless the ranks' pieces add up to whole tensors."""
    merged: Index = {}
    for index in indexes:
        for name, entry in index.items():
            merged.setdefault(name, entry | {"pieces": []})["pieces"] += entry["pieces"]
    for name, entry in merged.items():
        sizes = {tuple(piece.corner): math.prod(piece.shape) for piece in _pieces(entry)}
        if sum(sizes.values()) != math.prod(entry["shape"]):
            raise ValueError(f"the shards of {name} do not add up to the whole tensor")
    return merged


def torch_metadata(index: Index) -> bytes:
    """The file ``.metadata``. It names no Path, whose module differs between versions of Python."""
    from torch.distributed.checkpoint import filesystem, metadata

    tensors: dict[str, Any] = {}
    places = {}
    for entry in index.values():
        pieces = _pieces(entry)
        chunks = [
            metadata.ChunkStorageMetadata(torch.Size(piece.corner), torch.Size(piece.shape))
            for piece in pieces
        ]
        properties = metadata.TensorProperties(tree.dtype_named(entry["dtype"]))
        shape = torch.Size(entry["shape"])
        for name in entry["names"]:
            tensors[name] = metadata.TensorStorageMetadata(properties, shape, chunks)
            for number, piece in enumerate(pieces):
                offset, length = piece.archive
                key = metadata.MetadataIndex(name, piece.corner, number)
                places[key] = filesystem._StorageInfo(piece.file, offset, length)
    paths = {name: (name,) for name in tensors}
    return pickle.dumps(metadata.Metadata(tensors, paths, places, metadata.StorageMeta(), "1.0.0"))


# Reading.


class _Reader:
    def __init__(self, folder: pathlib.Path) -> None:
        self._folder = folder
        self._name: str | None = None
        self._file: Any = None
        self._scratch = torch.empty(0, dtype=torch.uint8, device="cpu")

    def close(self) -> None:
        if self._file:
            self._file.close()

    def _fill(self, data: torch.Tensor, piece: _Piece) -> None:
        if piece.file != self._name:
            self.close()
            self._name = piece.file
            self._file = open(self._folder / os.path.basename(piece.file), "rb")  # noqa: SIM115
        self._file.seek(piece.offset)
        if self._file.readinto(data.numpy()) != len(data) or _checksum(data) != piece.checksum:
            raise ValueError(
                f"the contents of {piece.file or 'a piece'} do not match their checksum"
            )
        _progress.advance("reading a checkpoint")

    def read(self, shard: Shard, piece: _Piece) -> None:
        """Fills the part of the shard that lies within the piece."""
        in_shard = []
        in_piece = []
        for own, own_size, start, size in zip(
            shard.corner, shard.values.shape, piece.corner, piece.shape, strict=True
        ):
            low = max(own, start)
            high = min(own + own_size, start + size)
            if low >= high:
                return
            in_shard.append(slice(low - own, high - own))
            in_piece.append(slice(low - start, high - start))
        target = shard.values[tuple(in_shard)]
        size = math.prod(piece.shape) * target.itemsize
        is_raw = target.is_contiguous() and not (target.is_conj() or target.is_neg())
        if target.is_cpu and is_raw and target.nbytes == size:
            self._fill(bytes_of(target), piece)
            return
        if len(self._scratch) < size:
            self._scratch = self._scratch.new_empty(size)
        self._fill(self._scratch[:size], piece)
        target.copy_(self._scratch[:size].view(target.dtype).view(piece.shape)[tuple(in_piece)])


def in_place(index: Index, buffer: torch.Tensor, start: int) -> dict[str, torch.Tensor]:
    """The reverse of ``IndexInPlace``, for the bytes from the offset ``start``.

    Raises ValueError if a piece is corrupted.
    """
    tensors = {}
    for name, entry in index.items():
        dtype, pieces = tree.dtype_named(entry["dtype"]), _pieces(entry)
        for piece in pieces:
            data = buffer[piece.offset - start :][: math.prod(piece.shape) * dtype.itemsize]
            if _checksum(data) != piece.checksum:
                raise ValueError(f"the contents of {name} do not match their checksum")
            _progress.advance("verifying a snapshot")
        data = buffer[pieces[0].offset - start :][: math.prod(entry["shape"]) * dtype.itemsize]
        tensors[name] = data.view(dtype).view(entry["shape"])
    return tensors


def read(folder: pathlib.Path, index: Index, tensors: Mapping[str, torch.Tensor]) -> None:
    """Fills this rank's part of each tensor, however the writers had divided it."""
    with contextlib.closing(_Reader(folder)) as reader:
        for name, tensor in tensors.items():
            entry = index[name]
            if (entry["dtype"], entry["shape"]) != (str(tensor.dtype), [*tensor.shape]):
                raise ValueError(f"it has {name} as {entry['dtype']} of the shape {entry['shape']}")
            target = tensor
            if not dtensors.is_box(tensor):
                target = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
            shard = shard_of(target, [name])
            for piece in _pieces(entry):
                reader.read(shard, piece)
            if target is not tensor:
                dtensors.local(tensor).copy_(dtensors.part_of(target, tensor))
