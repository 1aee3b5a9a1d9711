"""Prints the names of surface.py, and also the commands, environment variables, option values and
attributes of an attachment. ``surface_c70aba7.txt`` is its output for commit c70aba7."""

import dataclasses
import inspect
import typing

import surface as first
import torch
import torch.distributed as dist

import papilio
import papilio_entry
from papilio import _options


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
            yield from first.parameters(f"attach().{name}", getattr(job, name))
    job.close()
    dist.destroy_process_group()


def surface():
    commands = (f"papilio {command}" for command in papilio_entry._COMMANDS)
    return sorted({*first.surface(), *commands, *settings(), *attachment()})


if __name__ == "__main__":
    print(*surface(), sep="\n")
