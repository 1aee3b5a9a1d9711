"""Prints what programs can name, one thing a line: functions with their parameters, classes with
their members, options, variables, statistics, and the commands with their flags.

``surface.txt`` is its output for commit 77adde38, without the internal variables and without the
names that CHANGELOG.md lists as removed.
"""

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

import torch
import torch.distributed as dist

import papilio
import papilio_entry
from papilio import _options

FRAMEWORKS = ("accelerate", "lightning", "transformers")
BASE_CLASSES = ("Callback", "SingleDeviceStrategy", "TrainerCallback")
CALLBACKS = ("PapilioCallback", "DiLoCoCallback")
ACTIONS = {"bittensor": (["prove"], ["weights"])}


def parameters(name, function):
    for place, one in enumerate(inspect.signature(function).parameters.values()):
        where = "keyword" if one.kind is one.KEYWORD_ONLY else place
        yield f"{name}({where}: {one.name}{'' if one.default is one.empty else '=…'})"


def names():
    for name in papilio.__all__:
        yield name
        thing = getattr(papilio, name)
        if not inspect.isclass(thing):
            yield from parameters(name, thing)
            continue
        yield from (f"{name} is a {base.__name__}" for base in thing.__mro__[1:-1])
        fields = dataclasses.fields(thing) if dataclasses.is_dataclass(thing) else ()
        members = {*vars(thing), *(field.name for field in fields)}
        yield from (f"{name}.{member}" for member in members if not member.startswith("_"))
    yield from parameters("Options", papilio.Options)


def keys(prefix, tree):
    for key, value in tree.items():
        if isinstance(value, dict):
            yield from keys(f"{prefix}.{key}", value)
        else:
            yield f"{prefix}.{key}"


def statistics():
    dist.init_process_group("papilio", store=dist.HashStore(), rank=0, world_size=1)
    dist.all_reduce(torch.ones(100))
    yield from keys("stats()", {k: v for k, v in papilio.stats().items() if k != "pauses"})
    dist.destroy_process_group()


def literals(annotation):
    for argument in typing.get_args(annotation):
        yield from [argument] if isinstance(argument, str) else literals(argument)


def settings():
    yield from (name for name in _options._OTHER_VARIABLES if "_TEST_" not in name)
    hints = typing.get_type_hints(papilio.Options)
    for field in dataclasses.fields(papilio.Options):
        variable = f"PAPILIO_{field.name.upper()}"
        if _options.nearest_known(variable) is None:
            yield variable
        yield from (f"Options({field.name}={value!r})" for value in literals(hints[field.name]))


def attachment():
    dist.init_process_group("papilio", store=dist.HashStore(), rank=0, world_size=1)
    model = torch.nn.Linear(1, 1)
    job = papilio.attach(model, torch.optim.SGD(model.parameters()))
    for name in (name for name in dir(job) if not name.startswith("_")):
        yield f"attach().{name}"
        if inspect.ismethod(getattr(job, name)):
            yield from parameters(f"attach().{name}", getattr(job, name))
    job.close()
    dist.destroy_process_group()


def classes():
    for name in papilio.__all__:
        if inspect.isclass(kind := getattr(papilio, name)):
            if dataclasses.is_dataclass(kind) or issubclass(kind, tuple | Exception):
                yield f"{name} is pickled as {kind.__module__}.{kind.__qualname__}"
            if dataclasses.is_dataclass(kind) or issubclass(kind, tuple | papilio.DiLoCo):
                yield from parameters(name, kind)
    for name in (name for name in dir(papilio.DiLoCo) if not name.startswith("_")):
        yield f"DiLoCo().{name}"
        if inspect.isfunction(member := getattr(papilio.DiLoCo, name)):
            yield from parameters(f"DiLoCo().{name}", member)
        elif member.fset:
            yield f"DiLoCo().{name} can be set"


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
            yield from parameters(full_name, exported_object)
        elif name in CALLBACKS or dataclasses.is_dataclass(exported_object):
            # The position of **options is of no concern to a caller.
            for line in parameters(full_name, exported_object.__init__):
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
        yield from (f"DiLoCo({name}={value!r})" for value in literals(annotation))


def callback_members():
    with mock.patch.object(sys, "meta_path", [MockFrameworks(), *sys.meta_path]):
        for framework in ("lightning", "transformers"):
            module = importlib.import_module(f"papilio.integrations.{framework}")
            for callback in CALLBACKS:
                members = (name for name in dir(getattr(module, callback)) if name[0] != "_")
                yield from (f"integrations.{framework}.{callback}.{name}" for name in members)


def commands():
    for name, (module, *_) in papilio_entry._COMMANDS.items():
        yield f"papilio {name}"
        for action in ACTIONS.get(name, ([],)):
            with contextlib.redirect_stdout(io.StringIO()) as text, contextlib.suppress(SystemExit):
                importlib.import_module(module).main([*action, "--help"])
            for flag in re.findall(r"(?:^  |, )(--?[a-zA-Z][\w-]*)", text.getvalue(), re.M):
                yield " ".join(["papilio", name, *action, flag])


def surface():
    parts = (names, statistics, settings, attachment, classes, submodules, argument_values)
    return sorted({line for part in (*parts, callback_members, commands) for line in part()})


if __name__ == "__main__":
    print(*surface(), sep="\n")
