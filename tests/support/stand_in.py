"""Controls the stand-in for CUDA (tests/cuda_stand_in) in a process that has preloaded it."""

import collections
import ctypes
import json

import torch  # noqa: F401 - its operators are replaced below

_library = ctypes.CDLL("libcuda.so.1")
_library.standInStats.restype = ctypes.c_char_p
_library.standInLoadOperators()


def counts():
    stats = json.loads(_library.standInStats())
    del stats["contexts"]
    return collections.Counter(stats)


def contexts():
    """For each device with a context, the call and the thread that created it."""
    return json.loads(_library.standInStats())["contexts"]


def fail():
    _library.standInFail(214)  # an uncorrectable ECC error


def spoil_nccl(fault, skipped=0):
    """controls.hpp lists the faults."""
    _library.standInSpoilNccl(fault.encode(), skipped)


def set_memory(mebibytes):
    _library.standInSetMemory(ctypes.c_size_t(mebibytes << 20))


def set_nccl_start(seconds):
    _library.standInSetNcclStart(ctypes.c_double(seconds))
