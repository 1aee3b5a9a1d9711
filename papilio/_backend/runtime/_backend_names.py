"""The name that ``dist.get_backend()`` reports for a Papilio group.

Libraries choose their code path by that name, and some silently skip DDP for a name that they do
not know. A group whose backend the launcher has replaced therefore keeps the name that the script
asked for. torch and Papilio still see "papilio", because they also use the backend's own methods.
"""

import functools
import importlib.util
import sys
from typing import Any

import torch.distributed as dist

_SEE_THE_REAL_NAME = ("torch", "papilio")
# Ignite's auto_model() applies DDP only under the names of torch's own backends.
_NEEDS_A_BUILT_IN_NAME = "ignite"
_DEFAULT_GROUP = ""

_requested: dict[str, str] = {}  # by the name of the group


def remember(group_name: str, backend: str, is_default: bool) -> None:
    """Records the backend that the script has asked for.

    A group that asks for none gets "papilio" from torch, and reports the default group's name.
    """
    if is_default:
        _requested.clear()
        _requested[_DEFAULT_GROUP] = backend
    elif backend != "papilio":
        _requested[group_name] = backend


def requested(group_name: str) -> str:
    """Empty unless the launcher replaces backends."""
    return _requested.get(group_name, _requested.get(_DEFAULT_GROUP, ""))


def _name_for(package: str, group: Any, real_name: str) -> str:
    if "papilio" not in real_name or package in _SEE_THE_REAL_NAME:
        return real_name
    name = _requested.get(_DEFAULT_GROUP, real_name)
    if group is not None:
        name = _requested.get(group.group_name, name)
    if package == _NEEDS_A_BUILT_IN_NAME and "papilio" in name:
        return dist.Backend.GLOO
    return dist.Backend(name)


@functools.cache
def install() -> None:
    get_real_name = dist.get_backend

    @functools.wraps(get_real_name)
    def get_backend(group: Any = None) -> str:
        caller = sys._getframe(1).f_globals.get("__name__", "")
        return _name_for(caller.partition(".")[0], group, get_real_name(group))

    vars(dist)["get_backend"] = get_backend


@functools.cache
def install_if_needed() -> None:
    """For a script that has selected Papilio by itself."""
    if _NEEDS_A_BUILT_IN_NAME in sys.modules or importlib.util.find_spec(_NEEDS_A_BUILT_IN_NAME):
        install()
