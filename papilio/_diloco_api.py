"""The public interface of DiLoCo."""

import copy
import dataclasses
import functools
import math
import os
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Literal, cast

import torch
from torch.distributed.device_mesh import DeviceMesh

from papilio import _torch_compat
from papilio._backend.group.group import Group
from papilio._backend.monitoring import _snapshot
from papilio._diloco.model import division, footprint
from papilio._diloco.model.admission import DiLoCoMembership, MemberUnit
from papilio._diloco.model.replica import OuterReplica
from papilio._diloco.model.sharded import ShardedReplica
from papilio._diloco.model.staged import StagedReplica
from papilio._diloco.records import Round, Rule
from papilio._diloco.rounds.host import Host, ShardedHost, adopt_nccl_groups
from papilio._diloco.rounds.loops import DiLoCoLoops
from papilio._diloco.rounds.member import Member
from papilio._diloco.rounds.miners import Miners
from papilio._diloco.rounds.roles import MemberRole, Validator
from papilio._diloco.rounds.training import DiLoCoTraining
from papilio._diloco.rules.meeting_rules import Outcome
from papilio._diloco.rules.outer_rules import SHORTEST
from papilio._errors import CheckpointError
from papilio._job import setup
from papilio._job.attachment import Attachment, checked_optimizers, require_attachable
from papilio._job.definition.definition_rules import Section
from papilio._job.job import Job, open_membership
from papilio._job.settings import Settings, checked_integer, checked_number
from papilio._membership.followers import Followers
from papilio._miners.client.miner import Miner
from papilio._miners.status.observer import open_page
from papilio._miners.status.publisher import Publisher
from papilio._miners.validator.home import Home
from papilio._options import Options
from papilio._state import fsdp, parallelism

_EVERY = 25
_AUDITED_EVERY = 30  # each update of a miner begins without momentum


def _checked_codec(codec: Any, group: Any) -> str:
    of_group = Group.of(group).option("codec")
    codec = codec or ("int4" if of_group == "raw" else of_group)
    try:
        Options(codec="int2" if codec == "sparse" else codec).validate()
    except ValueError as error:
        raise ValueError(f"{error}; DiLoCo also takes 'sparse'") from None
    if codec == "raw" != of_group:
        raise ValueError(f"papilio: codec='raw' needs a group without a codec, not {of_group!r}")
    return codec


def _checked_outer_step(rate: float | None, momentum: float | None) -> tuple[float | None, float]:
    if rate is None and momentum is None:
        return None, 0.0
    rate, momentum = 1.0 if rate is None else rate, 0.0 if momentum is None else momentum
    if not 0 < checked_number("outer_lr", rate, 0) < math.inf:
        raise ValueError(f"papilio: outer_lr={rate!r} must be positive and finite")
    if checked_number("outer_momentum", momentum, 0) >= 1:
        raise ValueError(f"papilio: outer_momentum={momentum!r} must be below 1")
    return float(rate), float(momentum)


def _checked_every(every: Any, audit: bool) -> int:
    if every is None:
        return _AUDITED_EVERY if audit else _EVERY
    if isinstance(every, str) and every != "auto":
        raise ValueError(f"papilio: every={every!r} must be a number of steps or 'auto'")
    if every == "auto":
        return _AUDITED_EVERY if audit else SHORTEST
    return checked_integer("every", every, 1)


def _require_plain(model: Any) -> None:
    if any(parameter.is_complex() for parameter in model.parameters()):
        raise ValueError("papilio: DiLoCo does not support complex parameters; use attach()")
    if not any(parameter.requires_grad for parameter in model.parameters()):
        raise ValueError("papilio: DiLoCo found no parameter that requires a gradient")


def _open_job(
    replica: OuterReplica, divided: division.Division | None, group: Any, settings: Settings
) -> Job:
    def membership(of_job: Group, followers: Followers, wait: float) -> DiLoCoMembership:
        followers.ignore(divided.inner if divided else [])
        return DiLoCoMembership(of_job, followers, wait, divided.link if divided else None)

    job = Job(open_membership(replica, group, settings, membership), replica, settings)
    if divided:
        job.unit = MemberUnit(divided.link, cast(DiLoCoMembership, job.membership))
    return job


def _describe_parameters(job: Job, replica: OuterReplica) -> None:
    """The members average flat arrays, so equal names must be in the same order."""
    sections = job.definition.setup
    model = replica.outer_model
    name = f"the order of the parameters whose names have the checksum {model.names_checksum:08x}"
    sections[Section.RULES][name] = f"{model.order_checksum:08x}"
    if isinstance(replica, StagedReplica):  # each stage has described only its own parameters
        fields = sections[Section.SETTINGS]
        for key in [key for key in fields if "parameter" in key]:
            del fields[key]


def _open_role(
    training: DiLoCoTraining,
    host: Host | ShardedHost,
    overlap: bool,
    audit_every: int,
    awaited: int,
) -> MemberRole:
    if training.job.is_miner:
        return Miner(training, host, overlap)
    is_invited = training.job.definition.invited
    miners = Home(training, host, audit_every, awaited) if is_invited else Miners()
    return Validator(training, miners, host.first, overlap)


@functools.cache
def _watch_shutdown() -> None:
    def on_shutdown() -> None:
        for job in Group.find_all(Attachment):
            if isinstance(job, DiLoCo):
                job._exit()

    _torch_compat.before_shutdown(on_shutdown)


class DiLoCo(Attachment):
    """A job whose members train alone, and average their progress in the background.

    Create it on every rank in place of DDP and ``attach()``. All members start from the weights
    of the lowest rank. Loop with ``steps()``, or with ``epochs()`` and ``batches()``; after any
    other loop, call ``finish()``. The arguments that are not listed are those of ``attach()``.

    Args:
        model: a plain module, one in DDP over ``host_group()`` or an NCCL group of this host, or
            this rank's part of a model that is divided over ``host_mesh()`` or within one of the
            ``replicas``. A rank with several pipeline stages passes them in a ``ModuleList``.
        every: the number of optimizer steps after which the fastest member starts a round.
            The default is 25, or 30 with audits. With "auto", the job chooses the shortest round
            that its links carry.
        samples: this member's samples per optimizer step, by which its progress is weighted.
            ``batches()`` counts them itself.
        codec: how the progress travels. The default is the group's codec, or else "int4".
            With "sparse", miners upload half a bit per parameter, and all else travels as "int2".
        outer_lr: the factor with which the mean progress is applied. If neither this nor
            ``outer_momentum`` is given, the momentum follows the size of the pool. Otherwise
            they default to 1 and 0.
        outer_momentum: the fixed Nesterov momentum of the outer step.
        orthogonalize: whether each member orthogonalizes the progress of its weight matrices.
            Use it to train from scratch, and not to fine-tune.
        overlap: if False, this member waits for the result of each round.
        on_round: called with each ``Round``, between two steps.
        norm_limit: a member's round is discarded if the norm of its progress exceeds the largest
            one so far by this factor.
        audit: whether to clip the miners' updates, and to replay some updates of each miner in
            ``batches()``. A miner then counts only after a trial, and failed audits convict it.
            The validators' own updates are clipped and compared only in rounds without a miner's
            update.
        audit_every: with ten miners, a validator replays about one of so many updates of each.
            Its audits take ``10 / audit_every`` of its steps, and more for newcomers.
        replicas: which ranks form a member, as for ``attach()``: the dimension of a mesh that
            runs across the members, or a list with the ranks of each member.
        wait_for_miners: a new job with invitations begins to train when so many miners have
            reached their loop, or after ``wait`` seconds.
    """

    _training: DiLoCoTraining
    _loops: DiLoCoLoops
    _page: Publisher | None = None
    _is_home = False  # until its script has ended

    def __init__(
        self,
        model: Any,
        optimizer: Any,
        *others: Any,
        every: int | Literal["auto"] | None = None,
        samples: int = 1,
        codec: str | None = None,
        outer_lr: float | None = None,
        outer_momentum: float | None = None,
        orthogonalize: bool = False,
        overlap: bool = True,
        on_round: Callable[[Round], object] | None = None,
        group: Any = None,
        wait: float = 1800.0,
        local: Sequence = (),
        checkpoint: str | os.PathLike | None = None,
        save_every: int | None = None,
        keep: int = 2,
        norm_limit: float | None = 10.0,
        busy_timeout: float = 600.0,
        audit: bool = False,
        ledger: str | os.PathLike | None = None,
        compare: Mapping[str, Any] | None = None,
        audit_every: int = 80,
        replicas: Any = None,
        wait_for_miners: int = 0,
    ) -> None:
        if not isinstance(audit, bool):
            raise TypeError("papilio: DiLoCo audits with the script's own loop; pass audit=True")
        settings = Settings(
            wait,
            local,
            False,
            norm_limit,
            busy_timeout,
            checkpoint,
            save_every,
            keep,
            audit,
            ledger=ledger,
            compare=compare,
        )
        optimizers = checked_optimizers(model, optimizer)
        if not isinstance(orthogonalize, bool):
            raise TypeError(f"papilio: orthogonalize={orthogonalize!r} must be True or False")
        rule = Rule(
            _checked_every(every, audit),
            _checked_codec(codec, group),
            *_checked_outer_step(outer_lr, outer_momentum),
            orthogonalize,
            adapts=every == "auto",
        )
        samples = checked_integer("samples", samples, 1)
        audit_every = checked_integer("audit_every", audit_every, 1)
        wait_for_miners = checked_integer("wait_for_miners", wait_for_miners, 0)
        if not (on_round is None or callable(on_round)):
            raise TypeError(f"papilio: on_round={on_round!r} must be a function of a Round")
        _require_plain(model)
        require_attachable(group)
        settings = settings.checked()
        setup.check_launch(Group.of(group).rank, settings, is_diloco=True)
        state = (model, optimizers, others, settings.local, Group.of(group).say)
        divided = division.find(model, optimizers, replicas, group, settings.wait)
        if divided is None:
            adopt_nccl_groups(model)
            replica = OuterReplica(*state)
        else:
            kind = StagedReplica if divided.tensors.is_staged else ShardedReplica
            replica = kind(*state, divided)
        link = divided.link if divided else None
        job = _open_job(replica, divided, group, settings)
        try:
            is_home = audit and job.definition.invited
            needed = footprint.of(replica, rule, job.is_miner, is_home)
            footprint.require_room(needed, job.group.rank)
        except MemoryError:
            job.close(False)
            raise
        training = DiLoCoTraining(job, replica, rule)
        _describe_parameters(job, replica)
        try:
            if link:
                link.limit = training.busy_limit
                training.gradients.hooks_tensors = bool(parallelism.stages_of(model))
                fsdp.on_unshard(model, training.gradients.watch_gathered)
            host = ShardedHost(training, link) if link else Host(training, group)
            role = _open_role(training, host, overlap, audit_every, wait_for_miners)
            self._member = Member(training, host, overlap, on_round, role)
        except ValueError:
            training.close(well=False)
            raise
        super().__init__(training, DiLoCoLoops(training, self._member, samples))
        if link:
            link.is_finished = self._loops.is_finished
        try:
            self._start(hook=True)
        except BaseException:
            self._member.close()
            raise
        role.miners.open()
        history = role.history
        _snapshot.sections["rounds"] = lambda: list(map(dataclasses.asdict, history.copy()))
        if isinstance(home := role.miners, Home):
            self._page = open_page(training, home, history)
            self._is_home = True
            _watch_shutdown()
            if link and job.checkpoints:
                self._loops.delay_interrupts()

    @property
    def step(self) -> int:
        """The number of finished steps. A slower member skips ahead after each round.

        Replays do not advance it. With audits, a miner and its replays see the same recent step
        of the validators until ``optimizer.step()``, so that the loss may depend on it.
        """
        return (self._training.repeatable.shown or self._training.replica).step

    @step.setter
    def step(self, step: int) -> None:
        self._loops.set_step(checked_integer("job.step", step, 0))

    @property
    def _own_step(self) -> int:
        return self._training.replica.step

    @property
    def samples(self) -> int:
        """The samples of all members that have counted so far, without those of failed audits."""
        return (self._training.repeatable.shown or self._training.replica).samples

    def batches(self, loader: Iterable, accumulate: int = 1, *, same: Any = None) -> Iterator[Any]:
        """Like ``Attachment.batches()``, but ``same`` may also be a slice of ``host_mesh()``."""
        if not isinstance(same, DeviceMesh):
            return super().batches(loader, accumulate, same=same)
        own = same.mesh.flatten().tolist()  # other members may be divided differently
        return self._loops.batches(loader, checked_integer("accumulate", accumulate, 1), [own])

    def report_loss(self, loss: torch.Tensor | float) -> None:
        """Gives the status page a loss. It plots the median of each round's values.

        Call it on any rank and as often as you like. It does not wait for a GPU.
        """
        if isinstance(loss, torch.Tensor) and loss.numel() != 1:
            raise ValueError(f"papilio: report_loss() takes one number, not {list(loss.shape)}")
        if self._page and (self.counts or not self._replays()):
            value = loss.detach().clone() if isinstance(loss, torch.Tensor) else float(loss)
            self._page.losses.append(value)

    def stop(self) -> None:
        """Ends ``batches()`` and ``epochs()`` for all members, after this step and the open audits.

        Call it in place of ``break``, which leaves no loop in which validators could replay work.
        The loop may still yield batches for which ``counts`` is false. A miner stops only itself,
        and with audits it ignores the call, because its ``step`` may be ahead of the job's.
        """
        self._loops.stop()

    def finish(self) -> None:
        """Waits for all members and averages once more, so that their models are equal.

        Call it on all ranks after a loop of your own, or after ``break``. Training may continue.
        """
        self._loops.finish()

    def outer_state_dict(self) -> dict[str, Any]:
        """Copies the model's state dict with the newest outer weights, on the model's devices.

        Inside a loop, the model's own parameters differ between the members and look ahead, so
        evaluate and save these weights instead. For a divided model, it has the whole tensors of
        all stages, and those of parameters are on the CPU. It is never a collective.
        """
        replica = self._training.replica
        own = (replica.outer_model if replica.is_sharded else replica.model).state_dict()
        with replica.weights.lock:
            return {
                key: value.to(own[key].device, copy=True)
                if hasattr(value, "clone")
                else copy.deepcopy(value)
                for key, value in replica.outer_model.state_dict().items()
            }

    def _replays(self) -> bool:
        return self._member.handoff.replays

    def _exit(self) -> None:
        error = sys.exc_info()[1] or getattr(sys, "last_value", None)
        was_home = self._is_home
        self._is_home = False
        try:
            if was_home and (
                isinstance(error, KeyboardInterrupt) or self._job.termination.has_left
            ):
                self._member.exit(Outcome.INTERRUPTED)
            elif was_home and not isinstance(error, Exception):
                self._member.exit(Outcome.ENDED)
        except KeyboardInterrupt:
            pass
        except (CheckpointError, RuntimeError) as failure:
            self._job.membership.say(str(failure).removeprefix("papilio: "))

    def close(self, well: bool = False) -> None:
        """Detaches. A member that is still training leaves the job."""
        if well and not (self._closed or self._training.replica.settled):
            self._job.membership.say(
                "this rank leaves without job.finish(), so its model is NOT the job's, and its "
                "last steps do not count"
            )
        self._loops.close()
        self._exit()
        _snapshot.sections.pop("rounds", None)
        self._member.close()
        if self._page:
            self._page.close(finished=well and self._loops.is_finished())
        super().close(well and self._training.replica.settled)
