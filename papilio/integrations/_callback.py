"""What the callbacks of all frameworks have in common."""

import functools
import os
import pathlib
from collections.abc import Callable
from typing import Any

import torch.distributed as dist

import papilio
from papilio._backend.group.group import Group
from papilio._internet.member import is_invited
from papilio._job.attachment import Attachment
from papilio._membership.membership import Membership
from papilio._state import dtensors, fsdp
from papilio.integrations._course import Course
from papilio.integrations._diloco_course import DiLoCoCourse
from papilio.integrations._pace import Pace, Plan

_trainings = 0  # of this process; a restarted rank can only join the training that it is in


class _Wrapped(functools.partial):
    replaces: Any  # what the script itself has set on the object, or None


def wrap(owner: Any, name: str, wrapper: Callable) -> None:
    """Replaces a method of one object. ``wrapper`` gets the original as its first argument."""
    unwrap(owner, name)
    wrapped = _Wrapped(wrapper, getattr(owner, name))
    wrapped.replaces = vars(owner).get(name)
    setattr(owner, name, wrapped)


def unwrap(owner: Any, name: str) -> None:
    if isinstance(wrapped := vars(owner).get(name), _Wrapped):
        delattr(owner, name)
        if wrapped.replaces is not None:
            setattr(owner, name, wrapped.replaces)


def leads() -> bool:
    return Group.of().is_member and papilio.leader() == dist.get_rank()


def local_rank() -> int:
    return int(os.environ.get("LOCAL_RANK", 0))


def ranks_per_host() -> int:
    return int(os.environ.get("LOCAL_WORLD_SIZE", 1))


def writes(on_each_host: bool = False) -> bool:
    """Under DiLoCo. The hosts of a cluster may share a disk, whereas invited ones do not."""
    first, membership = dist.get_rank() - local_rank(), Group.of().find(Membership)
    ranks = set(membership.members if membership else range(dist.get_world_size()))
    if on_each_host or is_invited():
        ranks &= set(range(first, first + ranks_per_host()))
    return dist.get_rank() == min(ranks, default=None)


def output_rank() -> int:
    """Under DiLoCo, rank 0 of a cluster logs, and so does the first rank of each invited host."""
    return local_rank() if is_invited() else dist.get_rank()


host_group = functools.cache(papilio.host_group)


class _Callback:
    job: Attachment

    def __init__(self, *others: Any, **options: Any) -> None:
        self._others = others
        self._options = options

    def _begin(self, loader: Any, accumulate: int) -> dict[str, Any]:
        """Returns the options of the next job."""
        global _trainings
        _trainings += 1
        if previous := Group.of().find(Attachment):
            previous.close()
        size = getattr(getattr(loader, "batch_sampler", None), "batch_size", None)
        own = {"training run": _trainings, "samples per step": size and size * accumulate}
        return self._options | {"compare": own | dict(self._options.get("compare") or {})}

    def _refuse(self, name: str, options: set[str], why: str) -> None:
        if refused := self._options.keys() & options:
            raise ValueError(f"papilio: {name} does not take {', '.join(sorted(refused))}; {why}")


class AttachingCallback(_Callback):
    """``others`` and ``options`` go to ``papilio.attach()``; ``job`` is its result."""

    def __init__(self, *others: Any, **options: Any) -> None:
        super().__init__(*others, **options)
        self._refuse(
            "PapilioCallback",
            {"checkpoint", "save_every", "keep", "hook", "group", "snapshots"},
            "the framework owns the loop and the checkpoints",
        )

    def _attach(
        self,
        model: Any,
        optimizers: list,
        others: list,
        progress: Any,
        step: int,
        options: dict[str, Any],
    ) -> None:
        """``progress`` holds the framework's counters, which a returning rank takes over."""
        if fsdp.has_units(model) or any(map(dtensors.is_sharded, model.parameters())):
            raise ValueError(
                "papilio: PapilioCallback does not support sharded models, because the framework "
                "needs all ranks to save and evaluate them; use papilio.attach() in your own loop"
            )
        others = [*others, *self._others]
        self.job = papilio.attach(model, optimizers, *others, snapshots=False, **options)
        self.job._job.replica.runtime["framework"] = progress
        if self.job.joined:
            self.job.step = step

    def _open_course(self, plan: Plan) -> Course:
        replica = self.job._job.replica
        pace = replica.runtime["pace"] = Pace(replica.optimizers[-1])
        return Course(self.job, pace, plan)


class AveragingCallback(_Callback):
    """``others`` and ``options`` go to ``papilio.DiLoCo``; ``job`` is its result."""

    job: papilio.DiLoCo
    _must_resume = False  # the script has asked the framework to resume

    def __init__(self, *others: Any, **options: Any) -> None:
        super().__init__(*others, **options)
        self._refuse("DiLoCoCallback", {"group", "samples"}, "the callback determines them")
        if not dist.is_initialized():
            if "RANK" not in os.environ:
                raise RuntimeError("papilio: start a script with DiLoCoCallback with `papilio run`")
            dist.init_process_group("papilio")
        if Group.if_papilio() is None:
            raise RuntimeError(
                f"papilio: DiLoCoCallback found a process group with the backend "
                f'{dist.get_backend()!r}; call dist.init_process_group("papilio") at the beginning '
                "of the script"
            )

    def _open_course(
        self,
        model: Any,
        optimizers: list,
        others: list,
        plan: Plan,
        options: dict[str, Any],
        folder: str | None,
        save_every: int | None,
    ) -> DiLoCoCourse:
        """``folder`` and ``save_every`` are the framework's. By default, each epoch is saved."""
        is_asked = self._must_resume or "checkpoint" in options
        if folder is not None:  # a later training of the script must not resume from this one
            name = "papilio" if _trainings == 1 else f"papilio-{_trainings}"
            options.setdefault("checkpoint", pathlib.Path(folder, name))
        if saves := options.get("checkpoint") is not None:
            options.setdefault("save_every", save_every)
        pace, of_script = Pace(optimizers[-1]), options.get("on_round") or (lambda _: None)

        def on_round(one: papilio.Round) -> None:
            course.on_round(one)
            of_script(one)

        options["on_round"] = on_round
        self.job = papilio.DiLoCo(model, optimizers, *others, pace, *self._others, **options)
        if not is_asked and (edits := self.job._job.position.edits):
            raise papilio.CheckpointError(
                f"papilio: rank {dist.get_rank()} does not resume from {options['checkpoint']}, "
                f"because {edits[0]}. Remove that folder on all machines to train from the "
                "beginning, or pass it to DiLoCoCallback as `checkpoint` to continue"
            )
        course = DiLoCoCourse(self.job, pace, plan, saves and options["save_every"] is None)
        return course
