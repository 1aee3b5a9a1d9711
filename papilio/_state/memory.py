"""Large buffers in host memory."""

import contextlib
import ctypes
import inspect
import mmap
import os
import weakref

import torch

_PORTABLE = 1  # cudaHostRegisterPortable
_WIPE_ON_FORK = 18  # MADV_WIPEONFORK
_POPULATE_WRITE = 23  # MADV_POPULATE_WRITE
_libc = ctypes.CDLL(None)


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
    _pin(buffer, memory, device)
    return buffer


def mapped_file(path: str, size: int, gpu: torch.device | None) -> torch.Tensor:
    """The first bytes of a file in memory, which grows if necessary. Raises OSError.

    A forked process inherits neither the mapping nor a descriptor.
    """
    with open(path, "r+b") as file:
        os.posix_fallocate(file.fileno(), 0, size)  # a page that is missing later means SIGBUS
    try:
        whole = torch.from_file(path, shared=True, size=size, dtype=torch.uint8, device="cpu")
    except RuntimeError as error:
        raise OSError(str(error)) from None
    for advice in (mmap.MADV_DONTFORK, _POPULATE_WRITE):
        _libc.madvise(ctypes.c_void_p(whole.data_ptr()), ctypes.c_size_t(size), advice)
    if gpu is None:
        return whole
    _pin(buffer := whole[:], whole, gpu)
    return buffer


def _pin(buffer: torch.Tensor, memory: object, device: torch.device) -> None:
    """For as long as ``buffer`` lives. ``memory`` owns the mapping."""
    with torch.cuda.device(device):
        if int(torch.cuda.cudart().cudaHostRegister(buffer.data_ptr(), buffer.nbytes, _PORTABLE)):
            with contextlib.suppress(RuntimeError):  # the next kernel reports and clears the error
                torch.zeros(1, device=device)
        else:
            weakref.finalize(buffer, _unpin, buffer.data_ptr(), memory, device).atexit = False


def _unpin(address: int, memory: object, device: torch.device) -> None:
    """It holds ``memory`` until the GPU is done with it."""
    with contextlib.suppress(RuntimeError), torch.cuda.device(device):
        inspect.unwrap(torch._C._cuda_synchronize)()  # a finalizer must not await collectives
        torch.cuda.cudart().cudaHostUnregister(address)
