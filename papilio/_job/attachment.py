"""The public interface of a training whose ranks may leave and return."""

import os
import pathlib
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from papilio._api import _backend
from papilio._elastic.loop import Loop
from papilio._job.job import Job
from papilio._job.settings import Settings, checked_integer
from papilio._ledger.tally import Score
from papilio._links import link_discovery
from papilio._state.companions import innermost

_attached: dict[int, "Attachment"] = {}  # by the number of the group's backend in this process


class Attachment:
    """The job that ``attach()`` returns. It owns the step, the epoch and the data position."""

    def __init__(self, job: Job, loop: Loop | None = None) -> None:
        self._job = job
        self._loop = loop or Loop(job)
        self._closed = False

    def _begin(self, hook: bool) -> None:
        job = self._job
        try:
            job.begin()
        except BaseException:
            job.close(well=False)
            raise
        _attached[job.backend._number] = self
        if hook:
            job.replica.optimizers[-1].register_step_post_hook(lambda *_: self.step_boundary())

    @property
    def step(self) -> int:
        """The number of finished steps, equal on all members. Set it on all ranks to resume from
        a checkpoint of your own. A restarted rank has 1 until it has joined."""
        return self._job.position.step

    @step.setter
    def step(self, step: int) -> None:
        self._loop.set_step(checked_integer("job.step", step, 0))

    @property
    def epoch(self) -> int:
        """The number of finished epochs. It can be set before the loop, on all ranks."""
        return self._job.position.epoch

    @epoch.setter
    def epoch(self, epoch: int) -> None:
        self._job.position.begin_epoch(checked_integer("job.epoch", epoch, 0))

    @property
    def joined(self) -> bool:
        """False while this rank is outside the job, after a restart or an eviction."""
        return self._job.membership.joined

    @property
    def counts(self) -> bool:
        """False if the current batch is only a placeholder, whose gradient is not used."""
        return self._loop.counts and self.joined

    @property
    def states_received(self) -> int:
        """How often this rank took over the others' state, to rejoin or to be repaired."""
        return self._job.states_received

    @property
    def convicted(self) -> dict[str, str]:
        """The reasons for which audits have banned members, by the members' ids."""
        return dict(self._job.accounts.convicted) if self._job.accounts else {}

    def scores(self) -> list[Score]:
        """The members' scores as of the ledger's last line. It is not a collective."""
        if self._job.accounts is None:
            raise ValueError("papilio: job.scores() needs a job with `audit` or `ledger`")
        return self._job.accounts.ledger.scores()

    def steps(self, total: int) -> Iterator[int]:
        """Yields the job's step numbers, from ``step`` to ``total - 1``."""
        return self._loop.steps(checked_integer("total", total, 0))

    def epochs(self, total: int) -> Iterator[int]:
        """Yields the job's epoch numbers, from ``epoch`` to ``total - 1``."""
        return self._loop.epochs(checked_integer("total", total, 0))

    def batches(self, loader: Iterable, accumulate: int = 1) -> Iterator[Any]:
        """Yields this rank's share of the rest of the epoch.

        Args:
            loader: a DataLoader over the whole dataset, the same on all ranks.
            accumulate: the number of batches per optimizer step. Placeholders fill the last step
                of the epoch, so that no gradient is left over.
        """
        return self._loop.batches(loader, checked_integer("accumulate", accumulate, 1))

    def save(self) -> pathlib.Path | None:
        """Writes a checkpoint. Call it on all ranks, best at the end of an iteration or an epoch.

        Returns its folder, or None on a rank that is outside the job. Raises CheckpointError on
        all members if none of them could write it.
        """
        return self._loop.save()

    def step_boundary(self) -> int:
        """Marks the end of a step, where the membership may change. Returns ``step``.

        An evicted rank rejoins here and receives the current state. Raises QuorumLost if no
        majority can be reached.
        """
        if self._job.backend._is_shut_down:
            return self.step  # the optimizer may well be used after the group
        if self._closed:
            self._job.position.step += 1
        else:
            self._loop.on_step()
        return self.step

    def rejoin(self) -> int:
        """Rejoins the job after ``Evicted`` and receives the current state. Returns ``step``."""
        self._loop.rejoin()
        return self.step

    def close(self, well: bool = False) -> None:
        """Detaches, so that another model can be attached. ``well`` marks the job as finished."""
        self._closed = True
        self._job.close(well)


def attach(
    model: Any,
    optimizer: Any,
    *others: Any,
    group: Any = None,
    hook: bool = True,
    wait: float = 1800.0,
    local: Sequence = (),
    checkpoint: str | os.PathLike | None = None,
    save_every: int | None = None,
    keep: int = 2,
    check: bool | None = None,
    norm_limit: float | None = 1000.0,
    busy_timeout: float = 600.0,
    audit: Callable[..., Any] | None = None,
    samples: int = 1,
    ledger: str | os.PathLike | None = None,
) -> Attachment:
    """Lets ranks of this training leave and return, and keeps their replicas equal.

    Call it on every rank once the model and the optimizer exist, and loop with ``job.steps()``, or
    with ``job.epochs()`` and ``job.batches()``. A restarted rank runs two steps alone, which do not
    count, and then takes over the others' state and position.

    Args:
        model: the module: plain, wrapped in DDP, or sharded with ``fully_shard()`` on a 2-D mesh
            (replicate, shard).
        optimizer: an optimizer, or a list of them; the last one's step ends a training step.
        others: generators, and objects with ``state_dict()`` and ``load_state_dict()``.
        group: the process group (None: the default one).
        hook: False if you call ``step_boundary()`` yourself, once per step on every rank.
        wait: seconds that a restarted rank waits to be let in.
        local: like ``others``, but each rank keeps its own state of these.
        checkpoint: a folder for checkpoints. The job resumes from the newest one there.
        save_every: the number of steps between checkpoints in a job-driven loop.
        keep: the number of checkpoints to keep.
        check: whether to compare weights, hyperparameters and gradient norms at each step. By
            default, DDP models, sharded models and job-driven loops are checked.
        norm_limit: a rank is excluded if its gradient norm exceeds the largest one so far by this
            factor. With None, the check only warns.
        busy_timeout: seconds that the others wait for a rank that evaluates, saves or compiles.
        audit: a function that returns any member's loss: ``audit(model, batch)`` in
            ``job.batches()``, and ``audit(model, rank, step)`` in ``job.steps()``. With it,
            gradients are clipped and audited, and members that fail the audits are banned.
        samples: each member's samples per iteration of ``job.steps()``, for the scores.
        ledger: a file for the signed record of each member's work.

    Raises ValueError for any other sharding and for a group that is attached already, and
    CheckpointError if the newest checkpoint cannot be loaded.
    """
    if not (audit is None or callable(audit)):
        raise TypeError(f"papilio: audit={audit!r} must be a function that returns the loss")
    settings = Settings(
        wait,
        local,
        check,
        norm_limit,
        busy_timeout,
        checkpoint,
        save_every,
        keep,
        audit,
        samples,
        ledger,
    )
    optimizers = checked_optimizers(model, optimizer)
    require_attachable(group)
    attachment = Attachment(Job(model, optimizers, others, group, settings.checked()))
    attachment._begin(hook)
    return attachment


def checked_optimizers(model: Any, optimizer: Any) -> list:
    given = list(optimizer) if isinstance(optimizer, list | tuple) else [optimizer]
    optimizers = [innermost(one) for one in given]
    if not (
        hasattr(model, "parameters")
        and given
        and all(hasattr(o, "param_groups") for o in optimizers)
    ):
        raise TypeError(
            "papilio: expected a module and then an optimizer, or a list of them, but got "
            f"{type(model).__name__} and {type(optimizer).__name__}"
        )
    return optimizers


def require_attachable(group: Any) -> None:
    backend = _backend(group)
    if backend._number in _attached and not _attached[backend._number]._closed:
        raise ValueError("papilio: this group is attached already; close() that job first")
    if backend._store is None:
        raise ValueError(
            "papilio: attach() is for a group made by init_process_group or new_group; one "
            "that was split, shrunk or merged has no store to meet at"
        )
    if (links := link_discovery.of(backend)) and links.invited and backend._group_name != "world":
        raise ValueError(
            "papilio: members with an invitation join through the default group; call attach() "
            "or DiLoCo() without `group`"
        )


def _attachment(group) -> Attachment:
    attachment = _attached.get(_backend(group)._number)
    if attachment is None:
        raise ValueError("papilio: call papilio.attach(model, optimizer) first")
    return attachment


def step_boundary(group=None) -> int:
    """Calls ``Attachment.step_boundary()`` on the group's job, and returns the step."""
    return _attachment(group).step_boundary()


def rejoin(group=None) -> int:
    """Calls ``Attachment.rejoin()`` on the group's job, and returns the step."""
    return _attachment(group).rejoin()


def stop() -> None:
    """At the interpreter's exit."""
    failed = hasattr(sys, "last_value")  # the exception that ended the script
    for attachment in _attached.values():
        attachment.close(well=not failed)
    _attached.clear()
