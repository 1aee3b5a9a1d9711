"""A GPU or the stand-in, with the interface of fake_device.py and with faults to inject.

Two uses of memory that are ordered only by luck show here as a wrong value, and not always.
"""

import contextlib
import ctypes
import os
import threading

import torch

NAME = "cuda"

_CYCLES = 200_000  # a kernel of about 0.1 ms before every use: later than the call
_driver = ctypes.CDLL("libcuda.so.1")
_HOST_FUNCTION = ctypes.CFUNCTYPE(None, ctypes.c_void_p)
_held: list = []  # callbacks that the driver may still call, and the memory of exhaust()
_graph = None


class _Gate:
    """Holds the current stream, by a host function that waits."""

    def __init__(self):
        self._event = threading.Event()
        self._function = _HOST_FUNCTION(lambda _: self._event.wait())
        _held.append(self)
        stream = ctypes.c_void_p(torch.cuda.current_stream().cuda_stream)
        error = _driver.cuLaunchHostFunc(stream, self._function, None)
        if error != 0:
            raise RuntimeError(f"cuLaunchHostFunc: error {error}")

    def open(self):
        self._event.set()


def hold() -> _Gate:
    # The first use of a kernel or of another stream would wait for the one that is held.
    fill_later(torch.empty(1, device=NAME), 0)
    torch.cuda.Stream()
    torch.cuda.Stream(priority=-1)
    torch.cuda.synchronize()
    return _Gate()


def fill_later(tensor, value: float) -> None:
    torch.cuda._sleep(_CYCLES)
    tensor.fill_(value)


def read_later(tensor):
    """A CPU tensor that holds the values after the next synchronize()."""
    torch.cuda._sleep(_CYCLES)
    out = torch.empty(tensor.shape, dtype=tensor.dtype, pin_memory=True)
    return out.copy_(tensor, non_blocking=True)


def synchronize() -> None:
    torch.cuda.synchronize()


def races() -> list:
    return []


def uses() -> int:
    return 1


def set_capturing(on: bool) -> None:
    global _graph
    if on:
        torch.cuda.synchronize()
        _graph = torch.cuda.CUDAGraph()
        torch.cuda.set_stream(torch.cuda.Stream())
        _graph.capture_begin()
    else:
        _graph.capture_end()
        torch.cuda.set_stream(torch.cuda.default_stream())


def Stream():  # noqa: N802 - a class in fake_device
    return torch.cuda.stream(torch.cuda.Stream())


def fail() -> None:
    """Causes a sticky error."""
    if os.environ["DEVICE_UNDER_TEST"] == "stand-in":
        import stand_in

        stand_in.fail()
    else:
        torch._assert_async(torch.zeros((), device=NAME))


def hang() -> None:
    """Launches a kernel that runs for ten minutes."""
    torch.cuda._sleep(10**12)


def exhaust() -> None:
    """Leaves no free memory, until the program releases some."""
    torch.cuda.set_per_process_memory_fraction(0.0)
    for size in (1 << 21, 1 << 16, 1 << 12, 1):
        with contextlib.suppress(torch.OutOfMemoryError):
            while True:
                _held.append(torch.empty(size, dtype=torch.uint8, device=NAME))
