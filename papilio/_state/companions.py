"""What a training step needs besides model and optimizer: schedulers, scalers, averaged weights.

A restarted rank would go on with a learning rate or a loss scale of its own without their state. So
they are found when nobody hands them over: through the optimizer that a scheduler works on.
"""

import gc
import sys
from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch.distributed.distributed_c10d import _world
from torch.nn.parallel import DistributedDataParallel
from torch.optim.lr_scheduler import LRScheduler
from torch.optim.swa_utils import AveragedModel

from papilio._state import dtensors, fsdp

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


def instances(*bases: type, exactly: Iterable[type] = ()) -> list:
    """All objects of these classes and their subclasses, and of the classes in ``exactly``."""
    kinds = set(exactly).union(*map(_family, bases))
    # An object refers to its class. To go through all objects in Python would take longer.
    # By type(): isinstance() would ask proxies for the class of what they stand for.
    return [thing for thing in gc.get_referrers(*kinds) if type(thing) in kinds]


def candidates(model: torch.nn.Module) -> list:
    """The objects that may belong to this model's training, from one pass over the heap."""
    kinds = (DistributedDataParallel, AveragedModel, LRScheduler, torch.amp.GradScaler)
    return instances(*kinds, *fsdp.classes(), exactly=[type(model)])


def unwrapped(model: Any) -> Any:
    """The module inside the wrappers of DDP and torch.compile."""
    if isinstance(model, DistributedDataParallel):
        return unwrapped(model.module)
    return unwrapped(model._orig_mod) if hasattr(model, "_orig_mod") else model


def _identities(module: torch.nn.Module) -> set[int]:
    return {id(p) for p in module.parameters()} if "_modules" in vars(module) else set()


def all_wrappers(among: list) -> list[DistributedDataParallel]:
    """The DDP modules that can still issue collectives."""
    return [
        ddp
        for ddp in among
        if isinstance(ddp, DistributedDataParallel)
        and hasattr(ddp, "reducer")
        and ddp.process_group in _world.pg_map
    ]


def wrappers_of(parameters: Iterable[torch.Tensor], among: list) -> list[DistributedDataParallel]:
    """The DDP modules that train these parameters, in the same order on all ranks."""
    places = {id(parameter): place for place, parameter in enumerate(parameters)}
    found = [
        (min(places[one] for one in common), ddp)
        for ddp in all_wrappers(among)
        if (common := _identities(ddp) & places.keys())
    ]
    return [ddp for _, ddp in sorted(found, key=lambda pair: pair[0])]


def copies_of(model: torch.nn.Module, covered: set[int], among: list) -> list[torch.nn.Module]:
    """Other modules with the model's shapes, such as an EMA, whose memory is not ``covered``."""
    shapes = [parameter.shape for parameter in model.parameters()]
    has_shards = any(map(dtensors.is_sharded, model.parameters()))
    found: dict[frozenset, torch.nn.Module] = {}
    sharded = fsdp.classes() if isinstance(model, fsdp.classes()) else ()
    for module in (
        one
        for one in among
        if isinstance(one, (AveragedModel, *sharded)) or type(one) is type(model)
    ):
        if not (key := frozenset(_identities(module))):
            continue
        parameters = list(module.parameters())
        plain = (p for p in parameters if not ((sharded or has_shards) and dtensors.is_sharded(p)))
        if any(type(p) is not torch.nn.Parameter for p in plain) or any(
            p.is_meta for p in parameters
        ):
            continue
        fits = [p.shape for p in parameters] == shapes
        if fits and not any(dtensors.address(p) in covered for p in parameters):
            found[key] = module if isinstance(module, AveragedModel) else found.get(key, module)
    return list(found.values())


def running_trainer(optimizers: list) -> Any:
    """The Trainer of transformers that is training with one of these optimizers, or None."""
    module = sys.modules.get("transformers.trainer")
    for trainer in instances(module.Trainer) if module else []:
        if getattr(trainer, "is_in_train", False) and innermost(trainer.optimizer) in optimizers:
            return trainer
    return None


def is_scheduler(thing: Any) -> bool:
    """Also true for a wrapper, and for a library's own class that refers to its optimizer."""
    return any(hasattr(getattr(one, "optimizer", None), "param_groups") for one in _within(thing))


def scalers_in(things: Iterable) -> list[torch.amp.GradScaler]:
    found = {id(part): part for thing in things for part in _within(thing)}
    return [s for s in found.values() if isinstance(s, torch.amp.GradScaler) and s.is_enabled()]


def forgotten(optimizers: list, given: Iterable, among: list | None = None) -> list:
    """Schedulers of these (innermost) optimizers, and scalers, that ``given`` does not hold."""
    known = {id(part) for thing in given for part in _within(thing)}
    kinds = (LRScheduler, torch.amp.GradScaler)
    found = [
        thing
        for thing in among or instances(*kinds)
        if isinstance(thing, kinds) and id(thing) not in known and _works_on(thing, optimizers)
    ]
    places = {id(optimizer): place for place, optimizer in enumerate(optimizers)}
    found.sort(key=lambda thing: places.get(id(innermost(thing)), -1))
    # A chain of schedulers has those that it is made of in its own state.
    inner = {id(part) for thing in found for part in list(_within(thing))[1:]}
    return [thing for thing in found if id(thing) not in inner]
