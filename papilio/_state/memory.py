"""Large buffers in host memory."""

import contextlib
import mmap
import weakref

import torch

_PORTABLE = 1  # cudaHostRegisterPortable
_WIPE_ON_FORK = 18  # MADV_WIPEONFORK


def host_buffer(size: int, gpu: torch.device | None) -> torch.Tensor:
    """Bytes whose pages stay in place when a data loader forks."""
    if gpu is not None:
        return pinned_buffer(size, torch.uint8, gpu)
    memory = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE)
    for advice in (_WIPE_ON_FORK, mmap.MADV_HUGEPAGE):
        with contextlib.suppress(OSError):
            memory.madvise(advice)
    return torch.frombuffer(memory, dtype=torch.uint8)


def pinned_buffer(size: int, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    """torch's allocator would round its size up to a power of two."""
    # A shared mapping keeps its pages when a data loader forks.
    memory = mmap.mmap(-1, size * dtype.itemsize)
    buffer = torch.frombuffer(memory, dtype=dtype)
    with torch.cuda.device(device):
        if int(torch.cuda.cudart().cudaHostRegister(buffer.data_ptr(), len(memory), _PORTABLE)):
            with contextlib.suppress(RuntimeError):  # the next kernel reports and clears the error
                torch.zeros(1, device=device)
        else:
            weakref.finalize(buffer, _unpin, buffer.data_ptr(), memory, device).atexit = False
    return buffer


def _unpin(address: int, memory: mmap.mmap, device: torch.device) -> None:
    """It holds ``memory`` until the GPU is done with it."""
    with contextlib.suppress(RuntimeError), torch.cuda.device(device):
        torch.cuda.synchronize()
        torch.cuda.cudart().cudaHostUnregister(address)
