"""Recomputes a member's gradient, and leaves the training as it was."""

import contextlib
import inspect
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any, NoReturn

import torch

from papilio._job.data.turns import Task
from papilio._state import rng
from papilio._state.checksum import pending_checksum, read


def require_signature(function: Callable, loop: str) -> None:
    names = ("model", "rank", "step") if loop == "steps" else ("model", "batch")
    try:
        inspect.signature(function).bind(*names)
    except TypeError:
        raise TypeError(
            f"papilio: in job.{loop}(), `audit` must be a function of ({', '.join(names)}) that "
            "returns the loss"
        ) from None


def _refuse_wrapper(*_: Any) -> NoReturn:
    raise ValueError(
        "papilio: the `audit` function has called the DDP model, which would start collectives; "
        "let it use the model that it gets as its first argument"
    )


class Replay:
    def __init__(self, ddp: Any, function: Callable) -> None:
        self._ddp = ddp
        self._function = function
        self._owners = [module for module in ddp.module.modules() if module._buffers]
        self._before: list[dict] = []

    def keep_buffers(self) -> None:
        """A forward pass may change buffers on which it depends, as spectral norm does."""
        self._before = _copies(module._buffers for module in self._owners)

    def buffer_checksums(self) -> list[float]:
        return read([pending_checksum([one.contiguous()]) for one in _tensors(self._before)])

    @contextlib.contextmanager
    def _as_before_step(self, altered: Collection[int]) -> Iterator[None]:
        generators = rng.global_state()
        current = [dict(module._buffers) for module in self._owners]
        before = _copies(self._before)
        for buffer in (one for index, one in enumerate(_tensors(before)) if index in altered):
            if buffer.is_floating_point():
                buffer.mul_(2).add_(1)
            else:  # it may be an index
                buffer.fill_(not buffer.any())
        self._set_buffers(before)
        try:
            with torch.enable_grad(), self._ddp.register_forward_pre_hook(_refuse_wrapper):
                yield
        finally:
            self._set_buffers(current)
            rng.restore_global(generators)

    def _set_buffers(self, buffers: list[dict]) -> None:
        for module, named in zip(self._owners, buffers, strict=True):
            for name, buffer in named.items():
                module._buffers[name] = buffer

    def gradients(
        self, tasks: Iterable[Task], scale: float, altered: Collection[int] = ()
    ) -> dict[torch.Tensor, torch.Tensor]:
        """Call it before the optimizer changes the parameters. Unused parameters are missing.

        The buffers at the ``altered`` places of ``buffer_checksums()`` get other values.
        """
        parameters = [p for p in self._ddp.module.parameters() if p.requires_grad]
        sums: dict[torch.Tensor, torch.Tensor] = {}
        with self._as_before_step(altered):
            for loss in self._losses(tasks):
                found = torch.autograd.grad(loss * scale, parameters, allow_unused=True)
                for parameter, one in zip(parameters, found, strict=True):
                    if one is not None:
                        sums[parameter] = sums[parameter] + one if parameter in sums else one
        return sums

    def _losses(self, tasks: Iterable[Task]) -> Iterator[torch.Tensor]:
        for task in tasks:
            arguments = task.arguments()
            rng.seed_global(task.seed)
            result = self._function(self._ddp.module, *arguments)
            for loss in result if isinstance(result, Iterator) else [result]:
                if not (torch.is_tensor(loss) and loss.requires_grad and loss.numel() == 1):
                    raise TypeError(
                        "papilio: the `audit` function must return the loss as a scalar tensor "
                        f"that requires a gradient, but it returned this {type(loss).__name__}: "
                        f"{loss!r:.80}"
                    )
                yield loss


def _tensors(buffers: Iterable[dict]) -> list[torch.Tensor]:
    """A buffer without plain values keeps its place, so that all members have equally many."""
    found = [one for named in buffers for one in named.values()]
    return [one if _is_plain(one) else torch.zeros(1) for one in found]


def _is_plain(buffer: Any) -> bool:
    return (
        type(buffer) is torch.Tensor and buffer.layout == torch.strided and not buffer.is_quantized
    )


def _copies(buffers: Iterable[dict]) -> list[dict]:
    return [
        {name: None if one is None else one.detach().clone() for name, one in named.items()}
        for named in buffers
    ]
