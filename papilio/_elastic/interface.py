"""The public interface of synchronous training."""

import functools
import os
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from papilio._backend.group.grid import Grid
from papilio._backend.group.group import Group
from papilio._elastic.loops import SyncLoops
from papilio._elastic.training import SyncTraining
from papilio._job import setup
from papilio._job.attachment import Attachment, checked_optimizers, require_attachable
from papilio._job.job import Job, open_membership
from papilio._job.replicas import restart
from papilio._job.replicas.membership import ReplicaMembership
from papilio._job.replicas.overlap import overlap_averages
from papilio._job.settings import Settings
from papilio._membership.followers import Followers
from papilio._membership.membership import Membership
from papilio._state import fsdp, parallelism
from papilio._state.replica import Replica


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
    compare: Mapping[str, Any] | None = None,
    replicas: Any = None,
    snapshots: bool = True,
) -> Attachment:
    """Lets ranks of this training leave and return, and keeps their replicas equal.

    Call it on every rank once the model and the optimizer exist, and loop with ``job.steps()``, or
    with ``job.epochs()`` and ``job.batches()``. A restarted rank runs two steps alone, which do not
    count, and then takes over the others' state and position.

    Args:
        model: this rank's module: plain, wrapped in DDP, or sharded. A rank with several pipeline
            stages passes them in a ``ModuleList``.
        optimizer: an optimizer, or a list of them; the last one's step ends a training step.
        others: generators, and objects with ``state_dict()`` and ``load_state_dict()``.
        group: the process group (None: the default one).
        hook: False if you call ``job.step_boundary()`` yourself, once per step on every rank.
        wait: seconds that a restarted rank waits to be let in while the members make no progress.
        local: like ``others``, but each rank keeps its own state of these.
        checkpoint: a folder for checkpoints. The job resumes from the newest one there.
        save_every: the number of steps between checkpoints in a job-driven loop.
        keep: the number of checkpoints to keep.
        check: whether to compare weights, hyperparameters and gradient norms at each step. By
            default, DDP models, sharded models, declared replicas and job-driven
            loops are checked.
        norm_limit: a step is skipped if a rank's gradient norm exceeds the largest one so far by
            this factor. With None, the check only warns.
        busy_timeout: seconds without progress that the others wait for a rank that evaluates,
            saves or compiles. An evicted rank that makes no progress for as long exits.
        audit: a function that returns any member's loss: ``audit(model, batch)`` in
            ``job.batches()``, and ``audit(model, rank, step)`` in ``job.steps()``. With it,
            gradients are clipped and audited, and members that fail the audits are convicted.
        samples: each member's samples per iteration of ``job.steps()``, for the scores.
        ledger: a file for the signed record of each member's work.
        compare: further values that must be equal on all members, by name. A ``pathlib.Path``
            stands for the content of that file or folder.
        replicas: which ranks hold one model together: the slice of a mesh whose groups hold equal
            tensors, such as ``mesh["replicate"]``, or a list with the ranks of each replica. With
            None, each rank is a replica, or each row of a 2-D mesh of ``fully_shard()``. A model
            that is divided among all ranks is one replica.
        snapshots: whether a job with one replica and a ``checkpoint`` folder keeps its latest steps
            in the memory of ``papilio run --restarts``, so that a restart repeats at most two.

    Raises ValueError for parallelism that does not fit ``replicas`` and for a group that is
    attached already, and CheckpointError if the newest checkpoint cannot be loaded.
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
        compare,
        snapshots,
    )
    optimizers = checked_optimizers(model, optimizer)
    require_attachable(group)
    handle, settings = Group.of(group), settings.checked()
    setup.check_launch(handle.rank, settings, is_diloco=False)
    grid = _grid_of(model, optimizers, handle, replicas)
    if handle.is_alone:
        fsdp.clear_uninitialized(model)
    replica = Replica(model, optimizers, others, settings.local, handle.say, grid)
    replica.saves_hooks = checkpoint is not None
    membership = open_membership(replica, group, settings, functools.partial(_membership, replica))
    if handle == Group.if_papilio():
        restart.announce(handle, membership.layout)
    training = SyncTraining(Job(membership, replica, settings))
    fsdp.on_unshard(model, training.gradients.watch_gathered)
    overlap_averages(model)
    attachment = Attachment(training, SyncLoops(training))
    attachment._start(hook)
    return attachment


def _grid_of(model: Any, optimizers: list, group: Group, replicas: Any) -> Grid | None:
    fsdp.refuse_wrappers(model, "attach()")
    fsdp.reshard([model])
    if replicas is None and not (grid := parallelism.inferred_grid(model, optimizers)):
        return None
    if group != Group.if_papilio():
        raise ValueError("papilio: with replicas= or FSDP, `group` must be the default group")
    if replicas is None:
        return grid
    if group.credentials is not None:
        raise ValueError(
            "papilio: attach() cannot take replicas= in a job with invitations, because any slot "
            "may be empty; use DDP or DiLoCo, or start a fixed set of nodes with --nnodes"
        )
    restart.require_same_layout(group, Grid.layout_of(replicas))
    grid = Grid.declared(replicas)
    parallelism.require_within_replica(model, grid)
    return grid


def _membership(replica: Replica, group: Group, followers: Followers, wait: float) -> Membership:
    """A replica of one rank depends on no other process, so it can rejoin without a restart."""
    grid = replica.grid
    parallelism.require_averaged(replica.model, replica.wrappers, grid, group)
    if grid is not None and grid.layout.sharded:
        return ReplicaMembership(group, followers, wait, grid)
    return Membership(group, followers, wait, grid.layout if grid else None)
