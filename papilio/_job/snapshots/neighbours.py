"""Moves snapshots between ranks, as messages of the job's group.

A rank's *neighbour* has the same local rank on the next node.
"""

import contextlib
import threading
from collections.abc import Callable

import torch

from papilio._backend.group.group import Group
from papilio._job.snapshots.area import Area, Label
from papilio._state.tree import as_tensor

_CHANNEL = 2  # transfers of the state use the lower ones
_PIECE = 8 << 20  # bytes, behind which a collective of the training may have to wait
_NOTHING = Label(0, 0, 0, 0, 0, 0)


def _numbers(values: tuple[int, ...]) -> torch.Tensor:
    return torch.tensor(values, dtype=torch.int64, device="cpu")


def send(group: Group, to: int, area: Area | None, goes_on: Callable[[], bool]) -> None:
    """The receiver also waits if there is nothing to send. A flag precedes each piece."""
    label, parts = _NOTHING, []
    if area and area.label:
        with contextlib.suppress(ValueError):
            parts = [as_tensor(area.index_bytes()), *area.tensors(area.label.size).split(_PIECE)]
            label = area.label
    group.send_state(_numbers(label), to, _CHANNEL).wait()
    for part in parts:
        continues = goes_on()
        flag = group.send_state(_numbers((continues,)), to, _CHANNEL)
        if continues:
            group.send_state(part, to, _CHANNEL).wait()
        flag.wait()
        if not continues:
            return


def receive(
    group: Group, source: int, area: Area, start: int, advance: Callable[[], None] = lambda: None
) -> None:
    """The area gets a label only if the whole snapshot arrives."""
    area.erase()
    fields, flag = _numbers(_NOTHING), _numbers((0,))
    group.receive_state(fields, source, _CHANNEL).wait()
    if (label := Label(*fields.tolist())) == _NOTHING:
        return
    index = torch.empty(label.index_size, dtype=torch.uint8, device="cpu")
    try:
        parts, fits = area.tensors(label.size).split(_PIECE), True
    except OSError:  # the sender must still get rid of its pieces
        scratch = index.new_empty(_PIECE)
        parts, fits = (scratch,) * -(-label.size // _PIECE), False
    for part in (index, *parts):
        group.receive_state(flag, source, _CHANNEL).wait()
        if not flag:
            return
        group.receive_state(part, source, _CHANNEL).wait()
        advance()
    if fits:
        area.complete(label._replace(start=start), index.numpy().tobytes())


class Transfer:
    """Runs a send and a receive in the background. The training notices a rank that has failed."""

    def __init__(self, *actions: Callable[[], None]) -> None:
        self._threads = [
            threading.Thread(target=self._run, args=[one], name="papilio-neighbour", daemon=True)
            for one in actions
        ]
        for thread in self._threads:
            thread.start()

    @staticmethod
    def _run(action: Callable[[], None]) -> None:
        with contextlib.suppress(RuntimeError, OSError):
            action()

    @property
    def is_running(self) -> bool:
        return any(thread.is_alive() for thread in self._threads)

    def wait(self, limit: float | None = None) -> None:
        for thread in self._threads:
            thread.join(limit)
