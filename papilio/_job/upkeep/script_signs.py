"""Recognizes progress in the script's own work: forward passes, files and compilation.

The use of a processor is no sign, because NCCL and a loop that retries spin while they hang.
"""

import contextlib
import os
import sys
import threading
import traceback
import warnings
from typing import Any

import torch
from torch.nn.modules.module import register_module_forward_pre_hook

from papilio import _proc
from papilio._backend.runtime import _progress

_LEAST_BYTES = 1 << 20  # a few lines of a log are no progress
_COMPILER = "torch._dynamo.convert_frame"


def _bytes_moved(thread: threading.Thread) -> int:
    # In a forked process, the main thread's native_id is still that of the parent.
    task = os.getpid() if thread is threading.main_thread() else thread.native_id
    return _proc.bytes_moved_by_own(task or 0)


def _place_in_compiler(thread: threading.Thread) -> list[tuple[int, int]] | None:
    innermost = sys._current_frames().get(thread.ident or 0)
    frames = list(traceback.walk_stack(innermost)) if innermost else []
    if not any(frame.f_globals.get("__name__") == _COMPILER for frame, _ in frames):
        return None
    return [(id(frame.f_code), line) for frame, line in frames]


class ScriptSigns:
    """Its hook slows every module down, so look only at a thread that has been away for long."""

    def __init__(self) -> None:
        self._hooks: list = []
        self._thread: threading.Thread | None = None
        self._bytes: int | None = None
        self._place: list[tuple[int, int]] | None = None

    def look(self, thread: threading.Thread) -> None:
        self._thread = thread
        moved = _bytes_moved(thread)
        if self._bytes is None:
            self._bytes = moved
        if moved - self._bytes >= _LEAST_BYTES:
            _progress.advance("reading or writing files")
        place = _place_in_compiler(thread)
        if place and place != self._place:
            _progress.advance("compiling")
        self._place = place
        if not (place or self._hooks):  # the compiler's guards would see the hook appear
            warnings.filterwarnings("ignore", r"Using `torch.compile\(module\)` when there are")
            self._hooks.append(register_module_forward_pre_hook(self._on_forward))

    def _on_forward(self, *_: Any) -> None:
        if not torch.compiler.is_compiling() and threading.current_thread() is self._thread:
            _progress.advance("running a forward pass")
            self._unhook()

    def _unhook(self) -> None:
        with contextlib.suppress(IndexError):  # the other thread was first
            self._hooks.pop().remove()

    def reset(self) -> None:
        self._bytes = None
        if self._hooks and not (self._thread and _place_in_compiler(self._thread)):
            self._unhook()
