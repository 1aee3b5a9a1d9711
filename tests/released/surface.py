"""Prints what programs can name, one thing a line: functions with their parameters, classes with
their members, options, statistics, and the flags of the commands. ``surface.txt`` is what it prints
for the released commit eb4a870."""

import contextlib
import dataclasses
import importlib
import inspect
import io
import re

import torch
import torch.distributed as dist

import papilio

COMMANDS = ("run", "top", "doctor.__main__", "bench.__main__")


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


def flags():
    for command in COMMANDS:
        with contextlib.redirect_stdout(io.StringIO()) as text, contextlib.suppress(SystemExit):
            importlib.import_module(f"papilio.{command}").main(["--help"])
        for flag in re.findall(r"(?:^  |, )(--?[a-zA-Z][\w-]*)", text.getvalue(), re.M):
            yield f"python -m papilio.{command.split('.')[0]} {flag}"


def surface():
    return sorted({*names(), *statistics(), *flags()})


if __name__ == "__main__":
    print(*surface(), sep="\n")
