"""Taints or corrects the results of the script's gathers and broadcasts that hold a substitute."""

import contextlib
import itertools
import sys
import traceback
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch.distributed.distributed_c10d import _world
from torch.nn.modules._functions import SyncBatchNorm

from papilio import _native
from papilio._backend.group import calls
from papilio._backend.group.grid import Grid
from papilio._backend.group.group import Group
from papilio._reports import Report, report_from
from papilio._state import taint

_OPERATORS = (
    "allgather_",
    "_allgather_base_",
    "allgather_coalesced_",
    "allgather_into_tensor_coalesced_",
    "gather_",
    "gather_into_tensor_",
)
_BROADCAST = "broadcast_"
_DDP = "torch.nn.parallel.distributed"
_DDP_DEPTH = 10  # frames between an observer and the call of its operator
_FEW_SCALARS = 4  # such as a count of tokens, for which a substitute is the right estimate
_COMPILED = ("torch._functorch._aot_autograd", "torch._inductor")


def is_inside_tolerant() -> bool:
    key = "papilio.strict"
    return torch._C._is_key_in_tls(key) and torch._C._get_obj_in_tls(key) is False


def _is_called_by_ddp() -> bool:
    """DDP broadcasts its buffers and the order of its buckets, for which any rank's will do."""
    frames = itertools.islice(traceback.walk_stack(sys._getframe()), _DDP_DEPTH)
    return any(frame.f_globals.get("__name__") == _DDP for frame, _ in frames)


class _Gather(NamedTuple):
    group: Group
    work: dist.Work
    rounds: int  # a coalesced call has several
    root: int | None = None  # of a broadcast

    def _reports(self) -> list[Report]:
        with contextlib.suppress(TypeError):
            raw = _native.load().work_report(self.work)
            return [report_from(raw)] if raw else []
        # A coalesced call has no report, but a rank that it lacked is also absent from later calls.
        last = self.rounds
        while True:
            reports = self.group.reports(last, internal=False)
            gathers = [report for report in reports if "gather" in report.op]
            if len(gathers) >= self.rounds or len(reports) < last:
                return (gathers or reports)[-self.rounds :]
            last *= 4

    def absent(self) -> list[int]:
        """The ranks whose slots hold substitutes. Steps outside the job never count."""
        if self.group.is_shut_down or not self.group.is_member:
            return []
        absent: set[int] = set()
        for report in self._reports():
            if report.outcome != "complete" and report.mode != "strict":
                if self.root is not None:
                    return [self.root]
                present = {rank for chunk in report.chunks for rank in chunk.contributors}
                absent.update(set(range(self.group.size)) - present, report.blamed, report.late)
        return sorted(absent)


def _pool_statistics(rows: torch.Tensor, absent: list[int]) -> None:
    """Gives SyncBatchNorm the statistics of the present ranks' joint batch in the absent rows.

    A count of zero would also give the right mean and variance. But the backward pass divides a sum
    that is scaled to the whole group by the total count, so that count must be scaled too.
    """
    present = rows[[rank for rank in range(len(rows)) if rank not in absent]].double()
    usable = present[present[:, -1] >= 1]
    if not len(usable):
        return
    means, inverse_deviations, counts = usable.split(rows.shape[1] // 2, dim=1)
    weights = counts / counts.sum()
    mean = (weights * means).sum(0)
    variance = (weights * (inverse_deviations**-2 + (means - mean) ** 2)).sum(0)
    count = present[:, -1:].mean(0).round()
    rows[absent] = torch.cat([mean, variance.rsqrt(), count]).to(rows.dtype)


class Gathers:
    def __init__(self, model: torch.nn.Module, grid: Grid | None) -> None:
        self._grid = grid
        self._model = model
        self._pending: list[_Gather] = []  # asynchronous gathers
        self._found_late: set[Group] = set()  # one of those has substituted in this step
        self._incomplete: set[Group] = set()  # their asynchronous gathers wait, and are followed
        self._has_unfollowed = False
        calls.observe(_OPERATORS, self._on_gather)
        calls.observe([_BROADCAST], self._on_broadcast)

    def close(self) -> None:
        calls.stop_observing(self._on_gather)
        calls.stop_observing(self._on_broadcast)
        self._pending.clear()
        taint.clear()

    def take_unfollowed(self) -> bool:
        """Whether the script has got a substitute since the last call whose use is unknown."""
        self.examine_pending()
        has_unfollowed = self._has_unfollowed or bool(self._found_late)
        self._incomplete |= self._found_late
        self._found_late.clear()
        self._has_unfollowed = False
        return has_unfollowed

    def examine_pending(self) -> None:
        """Call it before the members change, because the group's reports then begin anew."""
        pending = self._pending
        self._pending = []
        for gather in pending:
            if not gather.work.is_completed():
                self._pending.append(gather)
            elif gather.absent():
                self._found_late.add(gather.group)

    @property
    def _evaluates(self) -> bool:
        return not (self._model.training or torch.is_grad_enabled())

    def _is_within_replica(self, process_group: dist.ProcessGroup) -> bool:
        """No rank substitutes there, and FSDP or tensor parallelism gathers often."""
        if self._grid is None:
            return False
        return _world.pg_group_ranks.get(process_group, {}).keys() <= set(self._grid.replica)

    def _group_of(self, call: calls.Call) -> Group | None:
        """None if the call cannot substitute."""
        process_group = call.group
        return None if self._is_within_replica(process_group) else Group.if_papilio(process_group)

    def _on_broadcast(self, call: calls.Call) -> None:
        if _is_called_by_ddp() or not (group := self._group_of(call)):
            return
        root = call.argument("root_rank")
        if root == group.rank:
            return
        outputs = taint.tensors_in(call.values[0])
        if taint.exists():
            taint.remove(*outputs)
        if not (is_inside_tolerant() or all(tensor.numel() <= _FEW_SCALARS for tensor in outputs)):
            self._follow(call, _Gather(group, call.work, 1, root), outputs)

    def _are_buffers(self, tensors: list[torch.Tensor]) -> bool:
        buffers = {buffer.data_ptr() for buffer in self._model.buffers()}
        return all(tensor.data_ptr() in buffers for tensor in tensors)

    def _on_gather(self, call: calls.Call) -> None:
        if not (group := self._group_of(call)):
            return
        outputs = taint.tensors_in(call.values[0])
        inputs = taint.tensors_in(call.values[1])
        if taint.exists() and not any(map(taint.holds, inputs)):
            taint.remove(*outputs)
        if is_inside_tolerant() or all(tensor.numel() <= _FEW_SCALARS for tensor in inputs):
            return
        self._follow(call, _Gather(group, call.work, len(inputs)), outputs)

    def _follow(self, call: calls.Call, gather: _Gather, outputs: list[torch.Tensor]) -> None:
        group = gather.group
        if call.argument("async_op", True) and group not in self._incomplete:
            self.examine_pending()
            if not self._evaluates:
                self._pending.append(gather)
            return
        absent = []
        with contextlib.suppress(RuntimeError):  # the script's own wait raises it again
            gather.work.wait()
            absent = gather.absent()
        if absent:
            # Another rank's running statistics are as good as the root's.
            if gather.root is None or not self._are_buffers(outputs):
                self._on_substitute(outputs, group.size, absent)
        elif gather.root is None:  # a broadcast says nothing about other ranks than its root
            self._incomplete.discard(group)

    def _on_substitute(self, outputs: list[torch.Tensor], size: int, absent: list[int]) -> None:
        frames = [frame for frame, _ in traceback.walk_stack(sys._getframe())]
        if any(frame.f_code is SyncBatchNorm.forward.__code__ for frame in frames):
            _pool_statistics(outputs[0].view(size, -1), absent)
        elif torch._C._current_graph_task_id() >= 0:  # a backward pass computes only gradients
            self._has_unfollowed = True
        elif any(frame.f_globals.get("__name__", "").startswith(_COMPILED) for frame in frames):
            self._has_unfollowed |= not self._evaluates
        else:
            for output in outputs:
                taint.add(output)
