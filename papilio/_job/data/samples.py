"""Summarizes batches, so that machines can compare their data by content."""

import math
import os
import zlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch

from papilio._job.definition.definition_rules import Fields, agree
from papilio._state import tree

_MOST_LEAVES, _DEEPEST, _SHOWN = 64, 6, 4
_PRINTED = 1 << 14  # elements of each value, evenly spaced
_SIGNS = np.random.RandomState(0).choice([-1.0, 1.0], (2, _PRINTED))


def _leaves(value: Any, path: str, depth: int = 0) -> Iterator[tuple[str, Any]]:
    """A list of plain values is one leaf, so that the paths do not depend on its length."""
    if isinstance(value, torch.Tensor | np.ndarray | np.generic | str | bytes | int | float):
        yield path, value
    elif depth > _DEEPEST or value is None:
        return
    elif isinstance(value, list | tuple):
        if value and all(isinstance(one, str | bytes | int | float) for one in value):
            yield path, list(value)
        else:
            for index, one in enumerate(value[:_MOST_LEAVES]):
                yield from _leaves(one, f"{path}[{index}]", depth + 1)
    elif hasattr(value, "__array_interface__"):  # an image
        yield path, np.array(value)
    else:
        items = value if isinstance(value, Mapping) else tree.attributes_of(value)
        for key, one in items.items():
            yield from _leaves(one, f"{path}[{key!r}]", depth + 1)


def _portable(value: Any) -> Any:
    """Each machine keeps its files in another folder."""
    is_path = isinstance(value, str) and os.sep in value and "\n" not in value
    if is_path and (value.startswith((os.sep, "file:", "pipe:")) or os.path.exists(value)):
        return os.path.basename(value)
    return value


def _as_array(leaf: Any) -> np.ndarray:
    if not isinstance(leaf, torch.Tensor):
        texts = isinstance(leaf, list) and not all(isinstance(one, int | float) for one in leaf)
        if texts or isinstance(leaf, str | bytes):
            return np.array([_portable(one) for one in (leaf if texts else [leaf])], object)
        return np.asarray(leaf)
    if leaf.is_nested or leaf.layout != torch.strided:
        leaf = torch.cat([one.flatten() for one in leaf]) if leaf.is_nested else leaf.to_dense()
    leaf = leaf.detach().cpu().resolve_conj()
    leaf = torch.view_as_real(leaf) if leaf.is_complex() else leaf
    return (leaf.double() if leaf.is_floating_point() else leaf).numpy()


def _summary(leaf: Any) -> dict[str, Any]:
    array = _as_array(leaf)
    flat, exact, sums, norm = array.reshape(-1), zlib.crc32(repr(array.shape).encode()), [], 0.0
    if array.dtype.kind == "f" or (array.dtype == np.uint8 and array.ndim >= 3):  # or pixels
        flat = np.nan_to_num(flat.astype(np.float64), nan=0, posinf=0, neginf=0)
        signs = np.random.RandomState(0).choice([-1.0, 1.0], (2, len(flat)))
        sums, norm = (signs * flat).sum(1).tolist(), math.sqrt(np.square(flat).sum())
        shown, suffix = [f"{one:.3g}" for one in flat[:_SHOWN]], f"norm {norm:.4g}"
    else:
        integers = array.dtype.kind in "biu"
        exact = zlib.crc32(flat.astype("<i8") if integers else ascii(flat.tolist()).encode(), exact)
        shown = [ascii(one)[:30] for one in flat[:_SHOWN].tolist()]
        suffix = f"checksum {exact:08x}"
    text = f"[{', '.join(shown)}" + ("]" if len(flat) <= _SHOWN else f", ...] with {suffix}")
    return {"exact": exact, "sums": sums, "norm": norm, "text": text}


def summarize(batch: Any) -> Fields:
    """By the path of each value within the batch."""
    leaves = list(_leaves(batch, "batch"))[:_MOST_LEAVES]
    return {path: _summary(leaf) for path, leaf in leaves}


def _fingerprint(leaf: Any) -> list[float]:
    exact = zlib.crc32(repr(tuple(_shape_of(leaf))).encode())
    is_inexact = "uint8" in str(getattr(leaf, "dtype", "")) and len(_shape_of(leaf)) >= 3  # pixels
    if _shape_of(leaf) and getattr(leaf, "layout", torch.strided) == torch.strided:
        leaf = leaf.reshape(-1)[:: 1 + math.prod(leaf.shape) // _PRINTED]
    flat = _as_array(leaf).reshape(-1)[:_PRINTED]
    if flat.dtype.kind == "f" or is_inexact:
        flat = np.nan_to_num(flat.astype(np.float64), nan=0, posinf=0, neginf=0)
        return [exact, *(_SIGNS[:, : len(flat)] @ flat / (np.linalg.norm(flat) or 1)).tolist()]
    data = flat.astype("<i8") if flat.dtype.kind in "biu" else ascii(flat.tolist()).encode()
    return [zlib.crc32(data, exact), 0.0, 0.0]


def _shape_of(leaf: Any) -> Sequence[int]:
    return () if getattr(leaf, "is_nested", False) else getattr(leaf, "shape", ())


def fingerprints(batch: Any) -> dict[str, list[float]]:
    """Unlike ``summarize()``, it is fast enough for each step. Each value gets a checksum of its
    shape and its integers, and two sums of its other numbers, relative to their norm."""
    return {path: _fingerprint(leaf) for path, leaf in list(_leaves(batch, "batch"))[:_MOST_LEAVES]}


def compare_loads(loads: Mapping[str, Sequence[Fields]]) -> tuple[Fields, list[str]]:
    """Takes the summaries of each load of some batches, by the batches' names.

    Returns the fields of all values that repeat in every batch, and the paths of the others.
    """
    varying = {
        path
        for first, *others in loads.values()
        for other in others
        for path in first.keys() | other.keys()
        if not agree(first.get(path), other.get(path))
    }
    fields = {
        f"{path} of {name}": summary
        for name, (first, *_) in loads.items()
        for path, summary in first.items()
        if path not in varying
    }
    return fields, sorted(varying)
