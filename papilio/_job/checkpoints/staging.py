"""The host memory from which a rank writes its shards while the training continues."""

import functools
import itertools
from collections.abc import Callable, Iterable, Sequence

import numpy as np
import torch

from papilio._backend.runtime import _progress
from papilio._job.checkpoints.tensor_files import Shard
from papilio._state import memory
from papilio._state.checksum import bytes_of

_ALIGNMENT = 64  # bytes
_RESERVE = 1 << 20  # bytes, because the per-rank state varies from save to save


def _room_for(tensor: torch.Tensor) -> int:
    return tensor.nbytes + -tensor.nbytes % _ALIGNMENT


def size_of(tensors: Iterable[torch.Tensor]) -> int:
    """Of a buffer for their copies."""
    return sum(map(_room_for, tensors))


def offsets_of(tensors: Iterable[torch.Tensor]) -> list[int]:
    """Where each copy begins in that buffer."""
    return [0, *itertools.accumulate(map(_room_for, tensors))][:-1]


def view_at(buffer: torch.Tensor, offset: int, like: torch.Tensor) -> torch.Tensor:
    return buffer[offset : offset + like.nbytes].view(like.dtype).view(like.shape)


def copier(target: torch.Tensor, source: torch.Tensor) -> Callable[[], object]:
    """From a GPU, the copy runs on the current stream."""
    is_raw = source.is_contiguous() and not (source.is_conj() or source.is_neg())
    if source.is_cpu and is_raw and torch.get_num_threads() == 1:  # faster than torch's loop
        return functools.partial(np.copyto, bytes_of(target).numpy(), bytes_of(source).numpy())
    return functools.partial(target.copy_, source, non_blocking=source.is_cuda)


class Staging:
    """It keeps its memory, because new pages cost several times as much as the copy."""

    def __init__(self) -> None:
        self._buffer: torch.Tensor | None = None

    def release(self) -> None:
        self._buffer = None

    def take(self, shards: Sequence[Shard], allowance: int) -> bool:
        """Replaces the shards' values with copies, which are valid until the next call.

        Returns False if that needs more than ``allowance`` bytes of further memory.
        """
        sources = [shard.values for shard in shards]
        size = size_of(sources)
        gpus = {shard.values.device for shard in shards if shard.values.is_cuda}
        if self._buffer is None or len(self._buffer) < size:
            held = 0 if self._buffer is None else len(self._buffer)
            self.release()
            if size - held > allowance:
                return False
            try:
                self._buffer = memory.host_buffer(size + _RESERVE, next(iter(gpus), None))
            except (OSError, MemoryError):
                return False
        for shard, source, offset in zip(shards, sources, offsets_of(sources), strict=True):
            shard.values = view_at(self._buffer, offset, source)
            copier(shard.values, source)()
            _progress.advance("copying the state for a checkpoint")
        for gpu in gpus:
            torch.cuda.current_stream(gpu).synchronize()
        return True
