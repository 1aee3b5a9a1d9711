"""Tells a miner's wrong work from a script with which honest miners would fail too.

A control repeats a few steps twice, and changes in between what no audit can dictate.
"""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any, NoReturn

import numpy as np
import torch

from papilio._diloco.rounds.first_step import RANDOM_NUMBERS
from papilio._diloco.rounds.host import Host, ShardedHost
from papilio._diloco.rounds.training import DiLoCoTraining
from papilio._miners.replay import verdict
from papilio._miners.replay.replay import Batches
from papilio._state import dtensors, subclasses

_REPEATS = 0.8  # the least agreement of two runs in each step
_DISTORTION = -4.0  # of a teacher's parameters; a power of two can be undone exactly


def _repeats(first: np.ndarray, second: np.ndarray) -> bool:
    """Each row is the sketch of a step. It is zero if the gradient was not finite."""
    pairs = zip(first[:, None], second[:, None], strict=False)
    return all(verdict.agreement(a, b, [1]) >= _REPEATS for a, b in pairs if a.any() and b.any())


class Control:
    """All ranks of a validator's host use it together."""

    def __init__(self, training: DiLoCoTraining, host: Host | ShardedHost) -> None:
        self._training = training
        self._host = host
        self._has_run = self._is_recent = False  # in this process, and in this epoch
        self._digests: dict[tuple, int] = {}  # at the beginning of the epoch

    def _untrained(self) -> dict[tuple, torch.Tensor]:
        """The frozen parameters of the model, and those of the script's other modules.

        FSDP may gather or cast a constant one, which then has another key.
        """
        replica = self._training.replica
        frozen = (item for item in replica.model.named_parameters() if not item[1].requires_grad)
        found = {f"model.{name}": parameter for name, parameter in frozen}
        for name, follower in replica.followers().items():
            if isinstance(follower, torch.nn.Module):
                found |= follower.named_parameters(name)
        trained = set(map(id, replica.weights.parameters))
        local = {name: dtensors.local(one) for name, one in found.items() if id(one) not in trained}
        return {
            (name, one.shape, one.dtype): one.detach()
            for name, one in local.items()
            if one.is_floating_point() and not (one.is_meta or subclasses.is_wrapper(one))
        }

    def _digest(self, tensor: torch.Tensor) -> int:
        return self._training.replica.snapshot({}, values=tensor).digest()

    def begin(self) -> None:
        self._is_recent = False
        self._digests = {key: self._digest(one) for key, one in self._untrained().items()}

    def is_due(self, is_trial: bool, has_failed: bool) -> bool:
        """Anybody can send wrong trials, so they cause one control per epoch."""
        return not self._has_run or (has_failed and not (is_trial and self._is_recent))

    def run(self, replay: Callable[[], Batches], restore: Callable[[], None]) -> Batches:
        """``restore`` undoes the traces of all replays. Raises ValueError."""
        restore()
        first = (yield from replay()).sketches
        if self._host.any(not _repeats(first, (yield from replay()).sketches)):
            self._refuse(
                "the same batch has given it two different gradients at the same weights. A step "
                "must not depend on earlier iterations or on a generator of its own. "
                + RANDOM_NUMBERS
            )
        moving = [
            one
            for key, one in self._untrained().items()
            if key in self._digests and self._digest(one) != self._digests[key]
        ]
        if self._host.any(bool(moving)):
            restore()
            with self._distorted(moving):
                third = (yield from replay()).sketches
            has_overflowed = first[:1].any() and not third[:1].any()
            if self._host.any(has_overflowed or not _repeats(first, third)):
                self._refuse(
                    "its loss depends on parameters that change without the optimizer, such as "
                    "those of an EMA teacher, and a miner has other ones. Use the detached model "
                    "or a fixed copy as the teacher, or train without audit=True"
                )
        self._has_run = self._is_recent = True

    @contextlib.contextmanager
    def _distorted(self, tensors: list[torch.Tensor]) -> Iterator[None]:
        """Until the next optimizer step, after which the script may update or save them."""

        def undo(optimizer: Any = None) -> None:
            while tensors:
                tensors.pop().div_(_DISTORTION)

        for tensor in tensors:
            tensor.mul_(_DISTORTION)
        before, self._training.on_gradients = self._training.on_gradients, undo
        try:
            yield
        finally:
            self._training.on_gradients = before
            undo()

    def _refuse(self, why: str) -> NoReturn:
        rank = self._training.membership.rank
        raise ValueError(f"papilio: rank {rank} cannot audit miners, because {why}")
