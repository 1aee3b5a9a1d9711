"""Controls the stand-in for CUDA (tests/cuda_stand_in) in a process that has preloaded it.

Its README.md describes the counters and the faults.
"""

import collections
import ctypes
import json

import torch  # noqa: F401 - its operators are replaced below

_library = ctypes.CDLL("libcuda.so.1")
_library.standInStats.restype = ctypes.c_char_p
_library.standInLoadOperators()

_NCCL_FAULTS = ("", "silent", "flip", "error", "fail", "hang", "kill", "stop", "die", "start")
_STREAM_FAULTS = ("", "kill", "stop", "fail", "hang")


def counts():
    stats = json.loads(_library.standInStats())
    del stats["contexts"]
    return collections.Counter(stats)


def contexts():
    """For each device with a context, the call and the thread that created it."""
    return json.loads(_library.standInStats())["contexts"]


def fail():
    _library.standInFail(214)  # an uncorrectable ECC error


def spoil_nccl(fault, skipped=0, only=None):
    """Arms one fault in place of the last. ``skipped`` matching calls pass before it."""
    assert fault in _NCCL_FAULTS, fault
    assert only in (None, "all_reduce", "reduce_scatter", "all_gather"), only
    _library.standInSpoilNccl(fault.encode(), skipped, (only or "").encode())


def spoil_kernel(name, fault, skipped=0):
    """Arms one fault for this kernel. ``skipped`` launches pass before it."""
    assert name in ("average", "checksum", "checksum_result", "contribute", "project"), name
    assert fault in _STREAM_FAULTS or (name == "average" and fault in ("flip", "wrong")), fault
    _library.standInSpoil(name.encode(), fault.encode(), skipped)


def spoil_copy(direction, fault, skipped=0):
    """Arms one fault for the driver's copies of at least 16 KiB between a slab and a tensor."""
    assert direction in ("to_slab", "from_slab"), direction
    assert fault in (*_STREAM_FAULTS, "flip"), fault
    _library.standInSpoil(direction.encode(), fault.encode(), skipped)


def hang_in_next_abort():
    """NCCL's next abort ends its kernels, but never returns."""
    _library.standInSpoil(b"abort", b"hang", 0)


def load_in_next_launch():
    """NCCL's next launch queues its kernel, and is then blocked by the loading of another one."""
    _library.standInSpoil(b"launch", b"load", 0)


def set_kernel_wait(seconds):
    """Each kernel of Papilio or NCCL then waits so long, as it does for free multiprocessors."""
    _library.standInSetKernelWait(ctypes.c_double(seconds))


def set_memory(mebibytes):
    _library.standInSetMemory(ctypes.c_size_t(mebibytes << 20))


def set_nccl_start(seconds):
    _library.standInSetNcclStart(ctypes.c_double(seconds))
