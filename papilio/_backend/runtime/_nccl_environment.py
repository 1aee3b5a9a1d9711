"""The settings of Papilio's NCCL groups for which torch and NCCL have only environment variables.

NCCL starts on a background thread. Adding a variable there could free the array that getenv() is
reading in another thread. All variables are therefore added with their defaults when the first
group is created, and later only replaced, which changes one pointer. ``os.environ`` stays as it is.
"""

import contextlib
import ctypes
import functools
import os
import pathlib
import threading
from collections.abc import Iterator

# torch reads these in the constructor of each NCCL group. They map to its default and to ours.
_OF_TORCH = {
    "TORCH_NCCL_BLOCKING_WAIT": ("0", "1"),  # starts no watchdog thread
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": ("3", "0"),  # never ends the process
    "TORCH_NCCL_NAN_CHECK": ("0", "0"),  # GradScaler expects NaN and Inf to propagate
}
_MULTICAST = "NCCL_NVLS_ENABLE"

_lock = threading.Lock()
_libc = ctypes.CDLL(None)
_libc.getenv.restype = ctypes.c_char_p
_libc.strdup.restype = ctypes.c_void_p


def _get(name: str) -> str | None:
    value = _libc.getenv(name.encode())
    return None if value is None else os.fsdecode(value)


@functools.cache
def _entry(name: str, value: str) -> ctypes.c_void_p:
    """It is never freed, because the environment and its readers keep pointers into it."""
    return ctypes.c_void_p(_libc.strdup(os.fsencode(f"{name}={value}")))


def _put(name: str, value: str) -> None:
    _libc.putenv(_entry(name, value))


def _configured(name: str) -> str:
    """The value in NCCL's files, which the variable would hide. NCCL ignores an empty one."""
    own_file = os.environ.get("NCCL_CONF_FILE") or os.path.expanduser("~/.nccl.conf")
    for path in (own_file, "/etc/nccl.conf"):
        with contextlib.suppress(OSError):
            for line in pathlib.Path(path).read_text(errors="replace").splitlines():
                if line.startswith(f"{name}="):
                    return line.partition("=")[2]
    return ""


def add_variables() -> None:
    for name, (default, _) in _OF_TORCH.items():
        if _get(name) is None:
            older_name = name.removeprefix("TORCH_")
            _put(name, _get(older_name) or default)
    if _get(_MULTICAST) is None:
        _put(_MULTICAST, _configured(_MULTICAST))


@contextlib.contextmanager
def _overriding(values: dict[str, str]) -> Iterator[None]:
    """Restores torch's variables afterwards, so the program's own groups keep their watchdog."""
    with _lock:
        before = {name: _get(name) or _OF_TORCH[name][0] for name in values}
        for name, value in values.items():
            _put(name, value)
        try:
            yield
        finally:
            for name, value in before.items():
                _put(name, value)


def for_papilio() -> contextlib.AbstractContextManager[None]:
    # NVIDIA does not support an abort and restart with NVLink SHARP. NCCL reads this variable once
    # per process, at a moment of its own choice, so it stays set.
    if not os.environ.get(_MULTICAST):
        _put(_MULTICAST, "0")
    return _overriding({name: value for name, (_, value) in _OF_TORCH.items()})


def for_forwarding() -> contextlib.AbstractContextManager[None]:
    """After an error, torch ends the process without an abort, which would release wrong data."""
    return _overriding({"TORCH_NCCL_ASYNC_ERROR_HANDLING": "3"})
