"""Runs a function when the gradients of a step are complete, and skips the update if it says so."""

import functools
from collections.abc import Callable, Iterable
from typing import Any

import torch

from papilio._state.companions import innermost
from papilio._state.parts import parameters_of


def _is_captured(optimizer: Any) -> bool:
    """Asking about a device that the program does not use would create a context there."""
    first = next((group["params"][0] for group in optimizer.param_groups if group["params"]), None)
    if first is None or not first.is_cuda:
        return False
    with torch.cuda.device(first.device):
        return torch.cuda.is_current_stream_capturing()


class _ScalerStep:
    """Replaces ``scaler.step``, which does not call the optimizer after an overflow."""

    def __init__(self, scaler: Any, run: Callable[..., Any]) -> None:
        self._scaler, self._step, self._run = scaler, scaler.step, run

    def __call__(self, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        return self._run(self._scaler, optimizer, lambda: self._step(optimizer, *args, **kwargs))

    def __reduce__(self) -> tuple:  # a copy of the scaler is an ordinary one
        return functools.partial, (type(self._scaler).step, self._scaler)


class StepHooks:
    def __init__(self, optimizers: list, skips: Callable[[Any, Any], bool]) -> None:
        """``skips(optimizer, scaler)`` runs before each update; the scaler may be None."""
        self._optimizers = optimizers
        self._skips = skips
        self._decided: bool | None = None  # inside scaler.step()
        self._hidden: list[tuple[torch.Tensor, torch.Tensor]] = []
        self.scalers: list = []
        # torch.compile(optimizer.step) would trace the hooks, whose collectives it cannot follow.
        self._decide = torch.compiler.disable(self._decide_eagerly)
        self._after_closure = torch.compiler.disable(self._hide_if_skipped)
        before = torch.compiler.disable(self._before)
        after = torch.compiler.disable(self._after)
        self._handles = [optimizer.register_step_pre_hook(before) for optimizer in optimizers]
        self._handles += [optimizer.register_step_post_hook(after) for optimizer in optimizers]

    def add_scalers(self, scalers: Iterable) -> None:
        for scaler in scalers:
            if scaler not in self.scalers:
                self.scalers.append(scaler)
                scaler.step = _ScalerStep(scaler, self._through_scaler)

    def close(self) -> None:
        for handle in self._handles:
            handle.remove()
        while self.scalers:
            vars(self.scalers.pop()).pop("step", None)

    def _through_scaler(self, scaler: Any, optimizer: Any, step: Callable[[], Any]) -> Any:
        if innermost(optimizer) not in self._optimizers:
            return step()
        self._decided = self._decide(innermost(optimizer), scaler)
        try:
            return step()
        finally:
            self._decided = None

    def _decide_eagerly(self, optimizer: Any, scaler: Any) -> bool:
        if _is_captured(optimizer):
            raise NotImplementedError(
                "papilio: a job cannot see the steps of a replayed CUDA graph; capture only the "
                "model's forward and backward passes, and call optimizer.step() outside the graph"
            )
        if skip := self._skips(optimizer, scaler):
            optimizer.zero_grad(set_to_none=False)
        return skip

    def _before(self, optimizer: Any, args: tuple, kwargs: dict) -> tuple[tuple, dict] | None:
        closure = args[1] if len(args) > 1 else kwargs.get("closure")
        if not callable(closure):
            self._hide_if_skipped(optimizer)
            return None

        def checked() -> Any:
            loss = closure()
            self._after_closure(optimizer)
            return loss

        if len(args) > 1:
            return (args[0], checked, *args[2:]), kwargs
        return args, kwargs | {"closure": checked}

    def _hide_if_skipped(self, optimizer: Any) -> None:
        """Zero gradients would still apply momentum and weight decay, but missing ones do not."""
        if self._decide(optimizer, None) if self._decided is None else self._decided:
            self._hidden = [(p, p.grad) for p in parameters_of(optimizer)]
            for parameter, _ in self._hidden:
                parameter.grad = None

    def _after(self, *_: Any) -> None:
        while self._hidden:
            parameter, gradient = self._hidden.pop()
            parameter.grad = gradient
