"""What a training step needs besides model and optimizer: schedulers and gradient scalers.

A restarted rank would go on with a learning rate or a loss scale of its own without their state. So
they are found when nobody hands them over: through the optimizer that a scheduler works on.
"""

import gc
from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch.optim.lr_scheduler import LRScheduler

_DEPTH = 4  # of wrappers and lists in which a handed object may hold another one


def innermost(optimizer: Any) -> Any:
    """The optimizer within a framework's wrapper: that one's ``step`` is a real one, not one that
    was skipped or only counted for accumulation."""
    while isinstance(inner := getattr(optimizer, "optimizer", None), torch.optim.Optimizer):
        optimizer = inner
    return optimizer


def _within(thing: object, depth: int = _DEPTH) -> Iterator[object]:
    """The objects of ``thing``, itself among them, that may be schedulers or scalers."""
    if isinstance(thing, torch.optim.Optimizer | torch.nn.Module | torch.Tensor) or depth == 0:
        return
    yield thing
    if isinstance(thing, list | tuple):
        inside: Iterable = thing
    else:
        inside = (thing if isinstance(thing, dict) else getattr(thing, "__dict__", {})).values()
    for item in list(inside):
        if hasattr(item, "__dict__") or isinstance(item, list | tuple | dict):
            yield from _within(item, depth - 1)


def _works_on(candidate: Any, optimizers: list) -> bool:
    if isinstance(candidate, LRScheduler):
        return innermost(getattr(candidate, "optimizer", None)) in optimizers
    return candidate.is_enabled()  # a scaler belongs to the loss: replicas have equal ones


def _family(kind: type) -> set[type]:
    return {kind}.union(*map(_family, kind.__subclasses__()))


def forgotten(optimizers: list, given: Iterable) -> list:
    """Schedulers of these (innermost) optimizers, and scalers, that ``given`` does not hold."""
    known = {id(part) for thing in given for part in _within(thing)}
    kinds = _family(LRScheduler) | _family(torch.amp.GradScaler)
    # An object refers to its class. To go through all objects in Python would take longer.
    # By type(): isinstance() would ask proxies for the class of what they stand for.
    found = [
        thing
        for thing in gc.get_referrers(*kinds)
        if type(thing) in kinds and id(thing) not in known and _works_on(thing, optimizers)
    ]
    # A chain of schedulers has those that it is made of in its own state.
    inner = {id(part) for thing in found for part in list(_within(thing))[1:]}
    return [thing for thing in found if id(thing) not in inner]
