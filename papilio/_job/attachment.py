"""The public interface of a training whose ranks may leave and return."""

import pathlib
import sys
from collections.abc import Iterable, Iterator, MutableMapping
from typing import Any, Protocol

import torch

from papilio._backend.group.grid import partition
from papilio._backend.group.group import Group
from papilio._job.job import Job
from papilio._job.loop import Loop
from papilio._job.settings import checked_integer
from papilio._ledger.tally import Score
from papilio._membership.links.link_discovery import LinkDiscovery
from papilio._state.companions import innermost


class Training(Protocol):
    job: Job
    loop: Loop

    def begin(self) -> None: ...
    def close(self, well: bool) -> None: ...


class Loops(Protocol):
    """How one kind of training runs the loops of the script."""

    def set_step(self, step: int) -> None: ...
    def on_step(self) -> None: ...
    def rejoin(self) -> None: ...
    def save(self) -> pathlib.Path | None: ...
    def values(self) -> MutableMapping[str, Any]: ...
    def progress(self) -> float | None: ...
    def steps(self, total: int) -> Iterator[int]: ...
    def epochs(self, total: int) -> Iterator[int]: ...
    def batches(
        self, loader: Any, accumulate: int, same: list[list[int]] | None
    ) -> Iterator[Any]: ...


class Attachment:
    """The job that ``attach()`` returns. It owns the step, the epoch and the data position."""

    def __init__(self, training: Training, loops: Loops) -> None:
        self._training = training
        self._job = training.job
        self._loops = loops
        self._closed = False
        self._asked: dict[tuple, tuple[int, int]] = {}  # by every(): the joins and the step then

    def _start(self, hook: bool) -> None:
        job = self._job
        try:
            self._training.begin()
        except BaseException:
            self._training.close(well=False)
            raise
        job.group.keep(Attachment, self)
        job.termination.close_job = self.close
        if hook:
            on_step = torch.compiler.disable(lambda *_: self.step_boundary())
            job.replica.optimizers[-1].register_step_post_hook(on_step)

    @property
    def step(self) -> int:
        """The number of finished steps, equal on all members. Set it on all ranks to resume from
        a checkpoint of your own. A restarted rank has 1 until it has joined."""
        return self._job.position.step

    @step.setter
    def step(self, step: int) -> None:
        self._loops.set_step(checked_integer("job.step", step, 0))

    @property
    def epoch(self) -> int:
        """The number of finished epochs. It can be set before the loop, on all ranks."""
        return self._job.position.epoch

    @epoch.setter
    def epoch(self, epoch: int) -> None:
        self._job.position.begin_epoch(checked_integer("job.epoch", epoch, 0))

    @property
    def progress(self) -> float | None:
        """The share of the epoch's data that has counted, from 0 to 1 and equal on all members.

        It advances with each optimizer step in ``batches()``. It is None for a stream that has no
        length or is split by shard. DiLoCo does not have it.
        """
        return self._loops.progress()

    @property
    def values(self) -> MutableMapping[str, Any]:
        """A small dictionary that outlives the rank that writes to it, such as for the best loss.

        The other members see a change after the next optimizer step, and checkpoints store it. It
        holds up to 64 KiB of numbers, strings, None and tuples of them. DiLoCo does not have it.
        """
        return self._loops.values()

    @property
    def joined(self) -> bool:
        """False while this rank is outside the job, after a restart or an eviction."""
        return self._job.joined

    @property
    def counts(self) -> bool:
        """False if the current batch does not enter the model: a placeholder, or under DiLoCo a
        batch of a trial or of an audit."""
        return self._training.loop.counts and self.joined

    @property
    def states_received(self) -> int:
        """How often this rank took over the others' state, to rejoin or to be repaired."""
        return self._job.states_received

    @property
    def convicted(self) -> dict[str, str]:
        """The reasons for which audits have convicted members, by the members' ids."""
        return dict(self._job.accounts.convicted) if self._job.accounts else {}

    def scores(self) -> list[Score]:
        """The members' scores as of the ledger's last line. It is not a collective."""
        if self._job.accounts is None:
            raise ValueError("papilio: job.scores() needs a job with `audit` or `ledger`")
        return self._job.accounts.ledger.scores()

    def steps(self, total: int) -> Iterator[int]:
        """Yields the job's step numbers, from ``step`` to ``total - 1``."""
        return self._loops.steps(checked_integer("total", total, 0))

    def epochs(self, total: int) -> Iterator[int]:
        """Yields the job's epoch numbers, from ``epoch`` to ``total - 1``."""
        return self._loops.epochs(checked_integer("total", total, 0))

    def batches(self, loader: Iterable, accumulate: int = 1, *, same: Any = None) -> Iterator[Any]:
        """Yields this rank's share of the rest of the epoch.

        Under ``attach()``, its ``len()`` is the number of batches in a whole epoch without faults.

        Args:
            loader: a DataLoader, or a wrapper around one, the same on all ranks. Its sampler may
                cover the whole dataset or this rank's share.
            accumulate: the number of batches per optimizer step. Placeholders fill the last step
                of the epoch, so that no gradient is left over.
            same: the groups of ranks within a replica that need the same batch, as a mesh slice
                such as ``mesh["pp", "tp"]`` or as a list of lists of ranks. With ``[]``, each rank
                gets its own batches. It is required if ``replicas=`` has declared replicas of
                several ranks.
        """
        if same is not None:
            same = [] if isinstance(same, list | tuple) and not same else partition(same)
        return self._loops.batches(loader, checked_integer("accumulate", accumulate, 1), same)

    def skip(self) -> None:
        """Leaves out the current batch of ``batches()``. Call it before the backward pass.

        The rank may train on as usual, and its gradient then counts as zero. It may instead use
        ``continue``, but under DDP or sharding only if all ranks do. A job with ``audit`` or
        ``ledger`` raises ValueError.
        """
        self._training.loop.skip()

    def every(self, steps: int) -> bool:
        """Replaces ``job.step % steps == 0``, which may never hold on a slow member under DiLoCo.

        It is true if ``step`` has reached or passed a multiple of ``steps`` since this place in
        the script last asked. It is false while this rank is outside the job, and waits for
        the end of a replay, in which the model has a miner's weights.
        """
        steps, caller, job = checked_integer("steps", steps, 1), sys._getframe(1), self._job
        key, step, job.counts_steps = (steps, caller.f_code, caller.f_lasti), self._own_step, True
        joins, before = self._asked.get(key, (-1, 0))
        if joins != job.joins:  # the steps before its arrival were the others' business
            before = step - 1
        reached = before if self._replays() else step
        self._asked[key] = (job.joins, reached)
        return self.joined and reached // steps > before // steps

    @property
    def _own_step(self) -> int:
        """Audits may dictate ``step``, but not this."""
        return self.step

    def _replays(self) -> bool:
        return False

    def save(self) -> pathlib.Path | None:
        """Writes a checkpoint. Call it on all ranks, best at the end of an iteration or an epoch.

        Returns its folder, or None on a rank that is outside the job. Raises CheckpointError on
        all members if none of them could write it.
        """
        return self._loops.save()

    def request_exit(self) -> None:
        """Does what SIGTERM does in a job-driven loop. A signal handler may call it, on any ranks.

        At the end of a step, this rank and its replica leave the job and raise ``SystemExit(143)``.
        If no replica remains, the job writes a checkpoint first.
        """
        self._job.termination.is_requested = True

    def step_boundary(self) -> int:
        """Marks the end of a step, where the membership may change. Returns ``step``.

        An evicted rank rejoins here and receives the current state. Raises QuorumLost if no
        majority can be reached.
        """
        if self._job.group.is_shut_down:
            return self.step  # the optimizer may well be used after the group
        if self._closed:
            self._job.position.step += 1
        else:
            self._loops.on_step()
        return self.step

    def rejoin(self) -> int:
        """Rejoins the job after ``Evicted`` and receives the current state. Returns ``step``."""
        self._loops.rejoin()
        return self.step

    def close(self, well: bool = False) -> None:
        """Detaches, so that another model can be attached. ``well`` marks the job as finished."""
        self._closed = True
        self._training.close(well)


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
    zero = sys.modules.get("torch.distributed.optim.zero_redundancy_optimizer")
    if zero and any(isinstance(one, zero.ZeroRedundancyOptimizer) for one in optimizers):
        raise ValueError(
            "papilio: a job cannot transfer or save the state of a ZeroRedundancyOptimizer, of "
            "which each rank holds a part. Use the plain optimizer, and shard the model with "
            "fully_shard() within each replica to save memory"
        )
    return optimizers


def require_attachable(process_group: Any) -> None:
    """Raises ValueError unless a job can begin on the group, and releases its closed job."""
    group = Group.of(process_group)
    if (attached := group.find(Attachment)) and not attached._closed:
        raise ValueError("papilio: this group is attached already; close() that job first")
    if group.store is None:
        raise ValueError(
            "papilio: attach() is for a group made by init_process_group or new_group; one "
            "that was split, shrunk or merged has no store to meet at"
        )
    if (links := group.find(LinkDiscovery)) and links.invited and group.name != "world":
        raise ValueError(
            "papilio: members with an invitation join through the default group; call attach() "
            "or DiLoCo() without `group`"
        )
    group.discard(Attachment)  # its model would stay in memory, and pass for an EMA of the next one


def stop() -> None:
    """At the interpreter's exit."""
    failed = hasattr(sys, "last_value")  # the exception that ended the script
    for attachment in Group.find_all(Attachment):
        attachment.close(well=not failed)
        attachment._job.group.discard(Attachment)
