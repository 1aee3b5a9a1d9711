"""Tells the backend what the program is doing, which decides whether a call may lack a rank.

csrc/fault/absence.hpp has the rule. The backend itself sees forward and backward passes.
"""

import contextlib
import functools
import os
import sys
import sysconfig
import traceback
from collections.abc import Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.algorithms.join import Join
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from papilio import _environment, _native
from papilio._backend.runtime import _batch_norm, _notes
from papilio._errors import PeerFailed
from papilio._options import log

_OWN = ("torch", "papilio")

names_leader = False  # the script has called papilio.leader(), so it may broadcast from there
is_managed = False  # a callback would move these calls to a live group if a rank were absent


@contextlib.contextmanager
def iteration() -> Iterator[None]:
    """The body of a job-driven loop."""
    _native.load().set_iterating(True)
    try:
        yield
    finally:
        _native.load().set_iterating(False)


def end_evaluation() -> None:
    """What follows belongs to the training again, as it does after an update."""
    _nest_update(1)
    _nest_update(-1)


@torch._disable_dynamo  # unlike torch.compiler.disable, it imports the compiler only when called
def _nest_update(change: int) -> None:
    _native.load().nest_update(change)


@torch._disable_dynamo
def _require_whole_setup() -> None:
    """Only now is it clear that the program is no benchmark. An empty slot has no data to add."""
    if (ranks := _native.load().lacked_in_setup()) and not _is_invited():
        error = PeerFailed(
            "papilio: this rank does not train, because a sum before its "
            f"first step has lacked the ranks {ranks}, and may have added the statistics of their "
            "data. Start the job again. If an estimate will do, make that call inside "
            "papilio.tolerant()"
        )
        error.ranks = tuple(ranks)
        error.reason = "dead"
        raise error


def _is_invited() -> bool:
    return _environment.text("PAPILIO_INVITATION") is not None


def _before_step(optimizer: Any, args: tuple, kwargs: dict) -> tuple[tuple, dict] | None:
    _require_whole_setup()
    _nest_update(1)
    closure = args[1] if len(args) > 1 else kwargs.get("closure")
    if not callable(closure):
        return None

    def outside_the_update() -> Any:
        _nest_update(-1)
        loss = closure()
        _nest_update(1)
        return loss

    if len(args) > 1:
        return (args[0], outside_the_update, *args[2:]), kwargs
    return args, kwargs | {"closure": outside_the_update}


def _is_trained(parameter: torch.Tensor | None) -> bool:
    """A script also calls ``eval()`` on frozen modules and on norm layers, while it trains."""
    return parameter is not None and parameter.requires_grad and parameter.dim() > 1


def _watch_training_mode() -> None:
    train, report = torch.nn.Module.train, _native.load().on_training_mode

    @functools.wraps(train)
    def reported(self: torch.nn.Module, mode: bool = True) -> torch.nn.Module:
        if not torch.compiler.is_compiling() and any(map(_is_trained, self._parameters.values())):
            report(bool(mode))
        return train(self, mode)

    torch.nn.Module.train = reported  # type: ignore[method-assign,assignment]


def _exempt_ddp() -> None:
    """DDP shares initial weights, buffers and the order of its buckets. Any rank's will do."""
    exempt = _native.load().exempt
    for owner, name in (
        (sys.modules[DistributedDataParallel.__module__], "_verify_param_shape_across_processes"),
        (sys.modules[DistributedDataParallel.__module__], "_sync_module_states"),
        (DistributedDataParallel, "_register_delay_all_reduce_hook"),
        (DistributedDataParallel, "_distributed_broadcast_coalesced"),
        (DistributedDataParallel, "_check_global_requires_backward_grad_sync"),
        (DistributedDataParallel, "_find_common_rank"),
        (dist.Reducer, "_rebuild_buckets"),
        (Join, "__exit__"),
    ):
        setattr(owner, name, exempt(getattr(owner, name)))
    Join.notify_join_context = staticmethod(exempt(Join.notify_join_context))  # type: ignore[method-assign]


def _script_line() -> str:
    """The innermost frame of the user's own code, or else of the library that makes the call."""
    own = tuple(os.path.dirname(sys.modules[name].__file__ or "") + os.sep for name in _OWN)
    frames = [one for one in traceback.extract_stack() if not one.filename.startswith(own)]
    libraries = (sysconfig.get_path("stdlib"), "-packages" + os.sep, "<frozen")
    scripts = [one for one in frames if not any(part in one.filename for part in libraries)]
    return next((f"{one.filename}:{one.lineno}" for one in (scripts or frames)[-1:]), "a hook")


def _advise(group: str, op: str, is_broadcast: bool, reason: str) -> None:
    if dist.get_rank() != 0 or is_managed or (is_broadcast and names_leader):
        return
    if _notes.has_told(_notes.Note.ONE_REPLICA):  # it never runs without a rank
        return
    lost, remedy = "a rank", "Divide the work among the ranks of papilio.live_group()"
    if is_broadcast:
        lost, remedy = "its root", "Broadcast from papilio.leader()"
    log(
        f"papilio[rank 0 {group}] {op} at {_script_line()} will raise PeerFailed while {lost} is "
        f"absent, because {reason}. {remedy}. If another rank's data will do, make the call "
        "inside papilio.tolerant()"
    )


@functools.cache
def install() -> None:
    register_optimizer_step_pre_hook(_before_step)
    register_optimizer_step_post_hook(lambda *_: _nest_update(-1))
    _watch_training_mode()
    _exempt_ddp()
    _batch_norm.install()
    _native.load().set_adviser(_advise)
    if _environment.text("PAPILIO_BACKEND") and not _is_invited():
        _native.load().mark_unmodified()
