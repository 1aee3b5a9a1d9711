"""The host memory of the outer state: arrays that a host's ranks share, and a pinned buffer."""

import contextlib
import ctypes
import mmap
import os
import weakref

import torch

from papilio import _native, _proc
from papilio._backend.runtime._host_backend import meeting_folder
from papilio._state.checksum import checksum
from papilio._state.memory import pinned_buffer

_NAME = "papilio-outer"
_MAP_FIXED = 0x10
_SEGMENTS = 16  # per array at most, because each one takes a descriptor
_SMALLEST_SEGMENT = 1 << 20  # bytes

_libc = ctypes.CDLL(None, use_errno=True)
_libc.mmap.restype = ctypes.c_void_p
_libc.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, *[ctypes.c_int] * 3, ctypes.c_long]


def _open_equal(link: str, data: torch.Tensor) -> int | None:
    """Opens the file behind the link if it has these bytes and can never change."""
    with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
        # The link may name a descriptor that has since been used for something else.
        if os.readlink(os.readlink(link)).startswith(f"/memfd:{_NAME}"):
            file = stack.enter_context(open(link, "rb"))
            sealed = _native.keys().is_sealed(file.fileno())
            if sealed and os.fstat(file.fileno()).st_size == len(data):
                theirs = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)
                if torch.equal(torch.frombuffer(theirs, dtype=torch.int64), data.view(torch.int64)):
                    return os.dup(file.fileno())
    return None


class _Publication:
    """A sealed copy of some bytes, which other processes find through a link while it lives."""

    def __init__(self, data: torch.Tensor) -> None:
        self.descriptor = _native.keys().memfd_create(_NAME)
        weakref.finalize(self, os.close, self.descriptor)
        with open(self.descriptor, "wb", closefd=False) as file:
            file.write(data.numpy())
        _native.keys().seal(self.descriptor)

    def publish(self, link: str) -> None:
        target, temporary = _proc.path_of(self.descriptor), f"{link}-{os.getpid()}"
        os.symlink(target, temporary)
        os.replace(temporary, link)
        weakref.finalize(self, self._retract, link, self.descriptor)

    @staticmethod
    def _retract(link: str, descriptor: int) -> None:
        with contextlib.suppress(OSError):
            if os.readlink(link) == _proc.path_of(descriptor):  # not in a forked process
                os.unlink(link)


def _with_huge_pages(memory: mmap.mmap) -> mmap.mmap:
    """A pass over small pages is slower, because each of them interrupts the prefetcher."""
    with contextlib.suppress(OSError):
        memory.madvise(mmap.MADV_HUGEPAGE)
    return memory


class HostArray:
    """A flat tensor of zeros whose segments can share memory with equal ones of other processes.

    Each process maps the shared memory copy-on-write, so it needs no agreement with the others, and
    neither their writes nor their deaths affect it.
    """

    def __init__(self, size: int, dtype: torch.dtype, shared: bool) -> None:
        pages = -(-size * dtype.itemsize // mmap.PAGESIZE) or 1
        memory = mmap.mmap(-1, pages * mmap.PAGESIZE, flags=mmap.MAP_PRIVATE)
        data = torch.frombuffer(memory if shared else _with_huge_pages(memory), dtype=torch.uint8)
        self.tensor = data.view(dtype)[:size]
        self._step = max(_SMALLEST_SEGMENT, -(-pages // _SEGMENTS) * mmap.PAGESIZE)
        self._segments = data.split(self._step) if shared else ()
        self._published: dict[int, _Publication] = {}  # by segment

    def share(self, written: slice) -> None:
        """Shares the segments that end within these elements. Write an array in order, and call
        it after each part, so that only one segment at a time is private."""
        width, total = self.tensor.element_size(), len(self.tensor)
        first, last = written.start * width // self._step, written.stop * width // self._step
        for index in range(len(self._segments))[first : last if written.stop < total else None]:
            with contextlib.suppress(OSError, RuntimeError):  # the segment then stays private
                self._share_segment(index)

    def _share_segment(self, index: int) -> None:
        data = self._segments[index]
        link = os.path.join(meeting_folder(), f"{_NAME}-{len(data)}-{checksum([data]):08x}")
        if (descriptor := _open_equal(link, data)) is None:
            own = _Publication(data)
            if (descriptor := _open_equal(link, data)) is None:  # no other rank was faster
                own.publish(link)
                self._published[index], descriptor = own, os.dup(own.descriptor)
        if index in self._published and not os.path.sameopenfile(
            descriptor, self._published[index].descriptor
        ):
            del self._published[index]
        access, flags = mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_PRIVATE | _MAP_FIXED
        mapped = _libc.mmap(data.data_ptr(), len(data), access, flags, descriptor, 0)
        os.close(descriptor)
        if mapped != data.data_ptr():
            raise MemoryError(f"papilio: cannot map the outer state: errno {ctypes.get_errno()}")


def transfer_buffer(size: int, dtype: torch.dtype, device: torch.device | None) -> torch.Tensor:
    """Pinned if there is a GPU."""
    if device is None:
        return HostArray(size, dtype, shared=False).tensor
    return pinned_buffer(size, dtype, device)
