"""Prints the names of surface_74cd54e8.py, and also the public submodules, the values of DiLoCo's
arguments, and the flags of the newer commands. ``surface_661febc7.txt`` is its output for commit
661febc7."""

import contextlib
import dataclasses
import importlib
import importlib.machinery
import inspect
import io
import re
import sys
import typing
from unittest import mock

import surface as first
import surface_74cd54e8 as third
import surface_c70aba7 as second

import papilio
import papilio_entry

FRAMEWORKS = ("accelerate", "lightning", "transformers")
BASE_CLASSES = ("Callback", "SingleDeviceStrategy", "TrainerCallback")
CALLBACKS = ("PapilioCallback", "DiLoCoCallback")


class MockFrameworks:
    """An importer that lets the callbacks' modules load where no framework is installed."""

    def find_spec(self, name, path, target=None):
        if name.partition(".")[0] in FRAMEWORKS:
            return importlib.machinery.ModuleSpec(name, self, is_package=True)
        return None

    def create_module(self, spec):
        return mock.MagicMock(**{name: type(name, (), {}) for name in BASE_CLASSES})

    def exec_module(self, module):
        pass


def exported(module_name, names=None):
    module = importlib.import_module(f"papilio.{module_name}")
    for name in names or module.__all__:
        exported_object = getattr(module, name)
        full_name = f"{module_name}.{name}"
        yield full_name
        if not inspect.isclass(exported_object):
            yield from first.parameters(full_name, exported_object)
        elif name in CALLBACKS or dataclasses.is_dataclass(exported_object):
            # The position of **options is of no concern to a caller.
            for line in first.parameters(full_name, exported_object.__init__):
                yield re.sub(r"\d+: options", "**options", line)
        else:
            yield from (f"{full_name} is a {base.__name__}" for base in exported_object.__mro__[1:])


def submodules():
    yield from exported("admission")
    yield from exported("integrations.bittensor")
    with mock.patch.object(sys, "meta_path", [MockFrameworks(), *sys.meta_path]):
        yield from exported("integrations.lightning", CALLBACKS)
        yield from exported("integrations.transformers", CALLBACKS)


def argument_values():
    for name, annotation in typing.get_type_hints(papilio.DiLoCo.__init__).items():
        yield from (f"DiLoCo({name}={value!r})" for value in second.literals(annotation))


def flags():
    for command in ("pardon", "bittensor prove", "bittensor weights"):
        name, *action = command.split()
        module = importlib.import_module(papilio_entry._COMMANDS[name][0])
        with contextlib.redirect_stdout(io.StringIO()) as text, contextlib.suppress(SystemExit):
            module.main([*action, "--help"])
        for flag in re.findall(r"(?:^  |, )(--?[a-zA-Z][\w-]*)", text.getvalue(), re.M):
            yield f"papilio {command} {flag}"


def surface():
    return sorted({*third.surface(), *submodules(), *argument_values(), *flags()})


if __name__ == "__main__":
    print(*surface(), sep="\n")
