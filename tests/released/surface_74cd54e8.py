"""Prints the names of surface_c70aba7.py, and also DiLoCo, the parameters of constructors, the
modules that pickles name, and the flags of the newer commands. ``surface_74cd54e8.txt`` is its
output for commit 74cd54e8."""

import dataclasses
import inspect
from unittest import mock

import surface as first
import surface_c70aba7 as second

import papilio


def classes():
    for name in papilio.__all__:
        if inspect.isclass(kind := getattr(papilio, name)):
            if dataclasses.is_dataclass(kind) or issubclass(kind, tuple | Exception):
                yield f"{name} is pickled as {kind.__module__}.{kind.__qualname__}"
            if dataclasses.is_dataclass(kind) or issubclass(kind, tuple | papilio.DiLoCo):
                yield from first.parameters(name, kind)
    for name in (name for name in dir(papilio.DiLoCo) if not name.startswith("_")):
        yield f"DiLoCo().{name}"
        if inspect.isfunction(member := getattr(papilio.DiLoCo, name)):
            yield from first.parameters(f"DiLoCo().{name}", member)
        elif member.fset:
            yield f"DiLoCo().{name} can be set"


def surface():
    with mock.patch.object(first, "COMMANDS", (*first.COMMANDS, "invite", "revoke", "scores")):
        return sorted({*second.surface(), *classes()})


if __name__ == "__main__":
    print(*surface(), sep="\n")
