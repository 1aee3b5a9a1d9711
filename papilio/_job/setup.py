"""Describes the model, the optimizers and the arguments of a job for its definition."""

import contextlib
import json
import os
import pathlib
import zlib
from typing import Any

import torch
from torch.optim.lr_scheduler import LRScheduler

from papilio import _environment
from papilio._backend.runtime import _notes
from papilio._job.definition.definition_rules import MANIFEST, Fields, group_name, optimizer_name
from papilio._job.definition.rates import numbers_of, text_of
from papilio._job.settings import Settings
from papilio._state.replica import Replica

# Steps at which the function of a LambdaLR is compared, because state_dict() omits it.
_PROBED_STEPS = (1, 10, 100, 1000, 10_000, 100_000)
_BLOCK, _BLOCKS = 16 << 10, 64  # bytes and samples of a file
_SHOWN = 60  # characters of a value


def _of_model(model: torch.nn.Module) -> Fields:
    fields: Fields = {}
    for name, one in model.named_parameters():
        frozen = "" if one.requires_grad else ", frozen"
        shape = "lazy" if torch.nn.parameter.is_lazy(one) else list(one.shape)
        fields[f"parameter {name}"] = f"{str(one.dtype).removeprefix('torch.')} {shape}{frozen}"
    names = zlib.crc32(" ".join(sorted(fields)).encode())
    return fields | {"the list of parameters": f"{len(fields)} names with checksum {names:08x}"}


def _of_optimizer(optimizer: Any, owner: str) -> Fields:
    """A rank may have loaded a checkpoint of its own, whose groups have left their first values."""
    fields = {f"the class of {owner}": type(optimizer).__name__}
    fields |= numbers_of(getattr(optimizer, "defaults", {}), owner)
    for index, group in enumerate(optimizer.param_groups):
        values = {key: group[key] for key in group if key == "initial_lr" or not optimizer.state}
        fields |= numbers_of(values, group_name(index, owner))
    return fields


def _of_scheduler(scheduler: LRScheduler, owner: str) -> Fields:
    fields = numbers_of(vars(scheduler), owner) if getattr(scheduler, "last_epoch", 1) <= 0 else {}
    for function in getattr(scheduler, "lr_lambdas", ())[:1]:
        for step in _PROBED_STEPS:
            with contextlib.suppress(Exception):  # it may be undefined there, or need the job
                fields |= numbers_of({f"the factor at step {step}": function(step)}, owner)
    return fields


def settings_of(replica: Replica, settings: Settings, with_schedules: bool) -> Fields:
    fields = _of_model(replica.model) | {"norm_limit": text_of(settings.norm_limit)}
    for index, optimizer in enumerate(replica.optimizers):
        fields |= _of_optimizer(optimizer, optimizer_name(index))
    for name, thing in replica.things.items() if with_schedules else ():
        # Accelerate wraps a scheduler.
        scheduler = getattr(thing, "scheduler", thing)
        if isinstance(scheduler, LRScheduler) and name not in replica.per_rank:
            fields |= _of_scheduler(scheduler, type(scheduler).__name__ + name[name.rfind("_") :])
    return fields


def _sample_file(path: pathlib.Path, checksum: int) -> int:
    """Reads all of a small file, and evenly spaced blocks of a large one."""
    size = path.stat().st_size
    with path.open("rb") as file:
        for start in range(0, size, max(_BLOCK, size // _BLOCKS)):
            file.seek(start)
            checksum = zlib.crc32(file.read(_BLOCK), checksum)
    return checksum


def _of_files(root: pathlib.Path) -> str:
    found = [root] if not root.is_dir() else sorted(root.rglob("*"))
    shown = (
        one for one in found if not any(p.startswith(".") for p in one.relative_to(root).parts)
    )
    files, checksum = [one for one in shown if not one.is_dir()], 0
    for path in files:
        checksum = _sample_file(path, zlib.crc32(os.fsencode(path.relative_to(root)), checksum))
    size = sum(path.stat().st_size for path in files)
    return f"{len(files)} file(s) of {size} bytes with checksum {checksum:08x}"


def _of_value(name: str, value: Any) -> str:
    try:
        if isinstance(value, os.PathLike):
            return _of_files(pathlib.Path(value).expanduser())
        text = json.dumps(value, sort_keys=True)
    except OSError as error:
        raise ValueError(f"papilio: cannot read {value} for compare[{name!r}]: {error}") from None
    except TypeError:
        raise TypeError(
            f"papilio: compare[{name!r}] must be a pathlib.Path, or a value that JSON can hold"
        ) from None
    return text if len(text) <= _SHOWN else f"{text[:_SHOWN]}... ({zlib.crc32(text.encode()):08x})"


def manifest() -> str | None:
    """The hash of an open job's manifest, on its founder and its volunteers."""
    return _environment.text("PAPILIO_MANIFEST")


def check_launch(rank: int, settings: Settings, is_diloco: bool) -> None:
    """Raises ValueError if the launcher's flags need another kind of job."""
    # Under attach(), a job admits members only after some steps, which a finished one lacks.
    if _environment.text("PAPILIO_SERVE") and not (is_diloco or manifest()):
        _notes.tell(_notes.Note.REFUSED)
        raise ValueError(
            f"papilio: rank {rank} was started with --serve, which needs DiLoCo. Under attach(), "
            "pass --wait-for N instead, so that the absent members resume together with this host"
        )
    if manifest() and not (is_diloco and settings.audit and settings.ledger is not None):
        flag, needed = "--open", 'audit=True, ledger="job.ledger"'
    elif _environment.text("PAPILIO_STATUS") and not (is_diloco and settings.ledger is not None):
        flag, needed = "--status", 'ledger="job.ledger"'
    else:
        return
    _notes.tell(_notes.Note.REFUSED)
    raise ValueError(
        f"papilio: rank {rank} was started with {flag}, so its script must train with "
        f"papilio.DiLoCo(model, optimizer, {needed})"
    )


def rules_of(settings: Settings) -> Fields:
    own = (settings.compare or {}).items()
    fields = {MANIFEST: manifest()} if manifest() else {}
    fields |= {f"compare[{name!r}]": _of_value(name, value) for name, value in own}
    return fields | {
        "checkpoint": "None" if settings.checkpoint is None else "a folder",
        "save_every": settings.save_every,
        "audit": "on" if settings.audit else "off",
        "scoring (audit or ledger)": "on" if settings.audit or settings.ledger else "off",
    }
