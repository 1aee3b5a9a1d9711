"""Keeps a fresh optimizer from harming a model that is trained already.

A fresh Adam moves every weight at the full rate, including those whose gradients are rarely large,
such as the output rows of rare tokens. The older members know those large gradients from their
second moments. A newcomer starts from each tensor's mean instead, which needs no transfer.
"""

from collections.abc import Callable
from typing import Any

import torch

from papilio._diloco.model.moments import PRIOR_STEPS, steps_of
from papilio._diloco.model.second_moments import second_moments


def _is_fresh(optimizer: torch.optim.Optimizer) -> bool:
    if isinstance(optimizer, torch.optim.Adagrad):  # its constructor creates the state
        return steps_of(optimizer) == 0
    return not optimizer.state


class SecondMomentPrior:
    def __init__(self, optimizers: list, is_needed: Callable[[], bool]) -> None:
        """``is_needed()`` must be equal on all ranks that share their gradients."""
        self._is_needed = is_needed
        self._fresh: set[torch.optim.Optimizer] = set()  # until their first step has ended
        before = torch.compiler.disable(self._before_step)
        after = torch.compiler.disable(self._after_step)
        self._hooks = [optimizer.register_step_pre_hook(before) for optimizer in optimizers]
        self._hooks += [optimizer.register_step_post_hook(after) for optimizer in optimizers]

    def close(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()

    def _before_step(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        if not self._is_needed():
            self._fresh.clear()
        elif _is_fresh(optimizer):
            self._fresh.add(optimizer)

    def _after_step(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        if optimizer not in self._fresh or _is_fresh(optimizer):
            return
        found = [(moments, moments.mean()) for moments in second_moments(optimizer)]
        if found and not any(mean for _, mean in found):
            return  # a fused optimizer creates its state even if a GradScaler skips the step
        self._fresh.remove(optimizer)
        for moments, mean in found:
            moments.add(PRIOR_STEPS * mean)
