"""Observes the script's calls of c10d operators, on any backend and also in compiled graphs.

Papilio's own collectives call the backend directly, so no observer sees them.
"""

import functools
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

# Every call passes this key, also in inference mode, and c10d has no kernels for it.
_KEY = torch._C.DispatchKey.BackendSelect
_BELOW = torch._C._dispatch_keyset_full_after(_KEY)


class Call(NamedTuple):
    """An operator that has been issued, but may not have completed."""

    values: tuple  # its arguments, without trailing defaults
    names: list[str]  # of all its arguments

    def argument(self, name: str, default: Any = None) -> Any:
        return dict(zip(self.names, self.values, strict=False)).get(name, default)

    @property
    def group(self) -> dist.ProcessGroup:
        return dist.ProcessGroup.unbox(self.argument("process_group"))


Observer = Callable[[Call], None]

_observers: dict[str, list[Observer]] = {}  # by the name of the operator
_libraries: dict[str, torch.library.Library] = {}


def _kernel(name: str, operator: Any, names: list[str], keys: Any, *values: Any) -> Any:
    with torch._C.DisableTorchFunction():
        result = operator.redispatch(keys & _BELOW, *values)
        for observer in tuple(_observers[name]):
            observer(Call(values, names))
    return result


def observe(operators: Iterable[str], observer: Observer) -> None:
    """The observer runs on the caller's thread. Operators that this torch lacks are left out."""
    for name in operators:
        if not hasattr(torch.ops.c10d, name):
            continue
        _observers.setdefault(name, []).append(observer)
        if name not in _libraries:
            operator = getattr(torch.ops.c10d, name).default
            names = [argument.name for argument in operator._schema.arguments]
            kernel = functools.partial(torch.compiler.disable(_kernel), name, operator, names)
            _libraries[name] = torch.library.Library("c10d", "IMPL")
            _libraries[name].impl(name, kernel, _KEY.name, with_keyset=True)


def stop_observing(observer: Observer) -> None:
    for name, observers in _observers.items():
        if observer in observers:
            observers.remove(observer)
            if not observers:
                _libraries.pop(name)._destroy()
