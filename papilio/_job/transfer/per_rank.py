"""Tells state that differs between the ranks by design from state that a fault has changed.

The job repairs a rank by overwriting its state, and saves one replica for all. Both would destroy a
sharded optimizer's state or a rank's own parameters, so such state is found before that happens.
"""

import collections
import enum
import math
import zlib
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch

from papilio._backend.group.group import is_inside_tolerant
from papilio._errors import PeerFailed
from papilio._membership.membership import Membership
from papilio._state import companions, dtensors
from papilio._state.checksum import checksum
from papilio._state.parts import OptimizerPart, SharedOptimizerPart
from papilio._state.replica import Replica

FIRST_STEPS = 16  # a GradScaler may skip the first updates, which create the optimizer's state
_ROUNDING = 1e-2  # relative; the states of different shards differ by about their own size


class Likeness(enum.IntEnum):
    EQUAL = 0  # a member that differs is repaired
    SIMILAR = 1  # members differ by design, but a rank that joins may copy any of them
    DISTINCT = 2  # each member has parameters that no other rank can provide


class Summary(NamedTuple):
    """Of the shared state of one optimizer on one rank."""

    structure: int  # a checksum of the tensors' names and shapes
    parameters: int  # a checksum of the parameters that the optimizer updates
    tolerance: float
    sums: list[float]  # of each floating-point tensor


def summarize(tensors: dict[str, torch.Tensor], parameters: list[torch.Tensor]) -> Summary:
    shapes = [(path, list(tensor.shape)) for path, tensor in tensors.items()]
    sums = []
    tolerance = 0.0
    for tensor in filter(torch.is_floating_point, tensors.values()):
        values = (tensor._values() if tensor.is_sparse else tensor).float()
        error = max(_ROUNDING, 4 * torch.finfo(tensor.dtype).eps)
        tolerance = math.hypot(tolerance, error * values.norm().item())
        sums.append(values.sum().item())
    structure = zlib.crc32(repr((shapes, len(sums))).encode())
    return Summary(structure, checksum(parameters) if sums else 0, tolerance, sums)


def _ignored_parameters(replica: Replica) -> dict[str, torch.Tensor]:
    return {
        name: parameter
        for ddp in replica.wrappers
        for name, parameter in ddp.module.named_parameters()
        if name in ddp.parameters_to_ignore
        if not any(parameter is delayed for delayed in ddp._delay_all_reduce_params)
    }


def _has_majority(summaries: Sequence[Summary]) -> bool:
    def agree(first: Summary, second: Summary) -> bool:
        distance = math.dist(first.sums, second.sums)
        return not distance > max(first.tolerance, second.tolerance)  # NaN stems from a fault

    support = (sum(agree(one, other) for other in summaries) for one in summaries)
    return any(2 * count > len(summaries) for count in support)


def differs_by_design(summaries: Sequence[Summary], were_averages_equal: bool) -> bool:
    """A fault changes values on a minority of ranks, and soon their parameters too."""
    if len({summary.structure for summary in summaries}) > 1:
        return True
    have_equal_parameters = len({summary.parameters for summary in summaries}) == 1
    return were_averages_equal and have_equal_parameters and not _has_majority(summaries)


class PerRankState:
    """The group keeps it under ``attach()``, where ``synchronize()`` consults it."""

    def __init__(
        self, membership: Membership, replica: Replica, local: Sequence, check: bool | None
    ) -> None:
        self._membership = membership
        self._replica = replica
        self._is_bounded = membership.group.option("mode") == "bounded"
        # In bounded mode, replicas drift whether or not the script means them to.
        self._is_declared_similar = check is False and not self._is_bounded
        self._has_own_parameters = False
        self._has_undeclared_optimizer = False
        self._is_step_tolerant = False
        self._steps_to_watch = FIRST_STEPS
        declared = [companions.innermost(thing) for thing in local]
        self._declared = [optimizer for optimizer in replica.optimizers if optimizer in declared]
        for index, optimizer in enumerate(replica.optimizers):
            if optimizer in declared:
                replica.share_only(index, SharedOptimizerPart(optimizer, replica.model))
        membership.group.keep(PerRankState, self)

    def close(self) -> None:
        if self._membership.group.find(PerRankState) is self:
            self._membership.group.discard(PerRankState)

    @property
    def _uses_local_sgd(self) -> bool:
        states = (state for ddp in self._replica.wrappers for _, state in ddp._comm_hooks)
        return any(hasattr(state, "start_localSGD_iter") for state in states)

    @property
    def likeness(self) -> Likeness:
        if self._has_own_parameters:
            return Likeness.DISTINCT
        is_similar = self._is_declared_similar or self._uses_local_sgd
        return Likeness.SIMILAR if is_similar else Likeness.EQUAL

    # An optimizer with per-rank state usually updates a part of the model for all ranks.

    @property
    def needs_everyone(self) -> bool:
        is_sharded = bool(self._declared) and not self._is_step_tolerant
        return is_sharded or self._has_undeclared_optimizer

    def on_update(self, optimizer: Any) -> None:
        if optimizer not in self._declared:
            return
        self._is_step_tolerant = is_inside_tolerant()
        things = (self._replica.things[name] for name in self._replica.from_other_ranks)
        if not self._is_step_tolerant and optimizer in map(companions.innermost, things):
            raise ValueError(
                "papilio: this job cannot continue from its checkpoint, because each rank's "
                "optimizer has its own state, and a job with other ranks has saved that. Resume "
                "with the same number of ranks, or load only the model and choose another "
                "checkpoint folder"
            )

    def require_everyone(self) -> None:
        """A collective if ``needs_everyone``. Raises PeerFailed on all members."""
        membership = self._membership
        if not (self.needs_everyone and membership.joined):
            return
        membership.assemble()
        absent = set(range(membership.group.size)) - set(membership.members)
        lost = sorted(absent | set(membership.returned))
        if lost and membership.joined:
            error = PeerFailed(
                f"papilio: rank {membership.rank} stops, because the job lost the ranks {lost}, "
                "and each rank's optimizer has its own state, which no other rank can replace. "
                "Start the job again from its checkpoint. If the optimizer works without a rank, "
                "pass it to attach() in `local` too, and call its step() inside papilio.tolerant()"
            )
            error.ranks = tuple(lost)
            error.reason = "dead"
            raise error

    # Finding such state.

    def on_step(self) -> None:
        """A collective in the first steps of a job, so that a refusal comes at its start."""
        if self._steps_to_watch and not self._replica.in_ddp_join:
            has_state = self.compare(holds_state=self._membership.joined)
            self._steps_to_watch = 0 if has_state else self._steps_to_watch - 1

    def on_view(self) -> None:
        self._steps_to_watch = 0  # a rank that has joined would count differently

    def compare(self, holds_state: bool) -> bool:
        """A collective. Raises ValueError for state that the job would have to save or send.

        Returns whether the members' optimizers have created their state.
        """
        membership = self._membership
        rows = membership.group.gather_json(self._describe() if holds_state else None)
        for counterparts in membership.layout.counterparts if membership.joined else ():
            present = [rows[rank] for rank in counterparts if rank in rows]
            if len(present) > 1:
                self._compare_parameters(present)
                self._compare_optimizers(present, membership.rank in counterparts)
        return all(row["has_state"] for row in rows.values())

    def _describe(self) -> dict[str, Any]:
        replica = self._replica
        replica.reshard()
        parts = {} if self._uses_local_sgd else replica.parts()
        summaries = {
            name: self._summarize(part)
            for name, part in parts.items()
            if isinstance(part, OptimizerPart)
        }
        ignored = _ignored_parameters(replica).items()
        counters = self._membership.group.stats() if self._is_bounded else {}
        return {
            "optimizers": summaries,
            "has_state": not summaries or any(one.state for one in replica.optimizers),
            "ignored": {name: checksum([parameter]) for name, parameter in ignored},
            "missed": counters.get("rounds.degraded", 0) + counters.get("rounds.local", 0),
        }

    def _summarize(self, part: OptimizerPart) -> Summary:
        state = self._replica.snapshot({"state": part})
        named = zip(state.paths, state.tensors, strict=True)
        tensors = {paths[0]: dtensors.local(tensor) for paths, tensor in named if tensor.dim()}
        in_model = set(map(id, self._replica.model.parameters()))
        updated = [one for one in part.parameters() if id(one) in in_model]
        return summarize(tensors, updated)

    def _compare_parameters(self, rows: list[dict[str, Any]]) -> None:
        counts = collections.Counter(item for row in rows for item in row["ignored"].items())
        different = sorted(name for (name, _), count in counts.items() if count < len(rows))
        if different:
            self._refuse_or_log(
                f"DDP ignores the parameter {different[0]}, and it differs between the ranks",
                "Declare the ranks that hold equal parameters with replicas=, or keep these "
                "parameters in a module with its own optimizer, and pass both in `local` only",
                "a rank that leaves the job can NOT rejoin",
            )
            self._has_own_parameters = True

    def _compare_optimizers(self, rows: list[dict[str, Any]], is_own_position: bool) -> None:
        were_averages_equal = not any(row["missed"] for row in rows)
        names = set.intersection(*(set(row["optimizers"]) for row in rows))
        for name in sorted(names) if not self._has_own_parameters else ():
            summaries = [Summary(*row["optimizers"][name]) for row in rows]
            if not differs_by_design(summaries, were_averages_equal):
                continue
            index = int(name.rpartition("_")[2])
            self._refuse_or_log(
                f"each rank has its own state in optimizer {index}, as with a sharded optimizer",
                "Pass that optimizer to attach() in `local` too, so that each rank's state is "
                "saved, or use an optimizer whose state is equal on all ranks",
                "the job stops if it loses a rank",
            )
            self._has_undeclared_optimizer = True
            if is_own_position:
                self._replica.share_only(index, None)

    def _refuse_or_log(self, finding: str, remedy: str, consequence: str) -> None:
        replica = self._replica
        if replica.has_checkpoints or replica.expects_joins:
            need = "resume from its checkpoints" if replica.has_checkpoints else "admit new members"
            raise ValueError(f"papilio: this job could not {need}, because {finding}. {remedy}")
        replica.say_once(f"{finding}, so {consequence}")
