"""Gives a script NCCL's behaviour in the groups whose backend the launcher has replaced."""

import functools
import inspect
import weakref
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from papilio._backend.group.group import Group, SecondOrder
from papilio._backend.runtime import _backend_names

_CPU = torch.device("cpu")
_Kind = dist.ProcessGroup.BackendType

# The script's options for NCCL, if any, by the names of the groups that it has asked NCCL for.
_replaced: dict[str, Any] = {}


def remember(given: dict[str, Any], is_own: bool) -> None:
    """Takes the arguments with which the script creates a group."""
    name, options = given["group_name"], given.get("backend_options")
    asked = _backend_names.requested(name)
    _replaced.pop(name, None)
    if not is_own and ("nccl" in asked or asked == dist.Backend.UNDEFINED):
        _replaced[name] = options if hasattr(options, "is_high_priority_stream") else None


def is_replaced(group_name: str) -> bool:
    return group_name in _replaced


def options_for(group_name: str) -> Any:
    return _replaced.get(group_name)


def separate_orders(process_group: Any) -> None:
    """The two backends of "cpu:gloo,cuda:nccl" order their calls independently."""
    name = process_group.group_name
    if not is_replaced(name) or "cpu:" not in _backend_names.requested(name):
        return
    group = Group.if_papilio(process_group)
    if group and torch.cuda.device_count() and (second := group.second_backend()):
        process_group._register_backend(_CPU, _Kind.GLOO, second)  # torch keeps one of each kind
        _merge_in_a_job(process_group)


def _merge_in_a_job(process_group: Any) -> None:
    reference = weakref.ref(process_group)

    def merge() -> None:
        if alive := reference():
            alive._register_backend(_CPU, _Kind.CUSTOM, Group.of(alive).backend)

    Group.of(process_group).keep(SecondOrder, SecondOrder(merge))


def _with_any_backend(split: Callable[..., Any]) -> Callable[..., Any]:
    """torch accepts only the names of the parent's backends."""

    @functools.wraps(split)
    def split_group(*arguments: Any, **named: Any) -> Any:
        call = inspect.signature(split).bind(*arguments, **named)
        parent = call.arguments.get("parent_pg") or dist.group.WORLD
        if parent is None or not (group := Group.if_papilio(parent)):
            return split(*arguments, **named)
        asked = call.arguments.pop("backend", None) or _backend_names.requested(parent.group_name)
        child = split(*call.args, **call.kwargs)
        if isinstance(child, dist.ProcessGroup):
            _backend_names.remember(child.group_name, str(asked), is_default=False)
            if group.find(SecondOrder):
                _merge_in_a_job(child)
        return child

    return split_group


@functools.cache
def install() -> None:
    split_group = _with_any_backend(dist.distributed_c10d.split_group)
    vars(dist)["split_group"] = vars(dist.distributed_c10d)["split_group"] = split_group
