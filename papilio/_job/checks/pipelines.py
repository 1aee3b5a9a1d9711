"""Refuses a hand-written pipeline whose stages the job would take for copies of each other.

A later stage receives activations before its backward pass, and returns a gradient of the same size
to their sender. So does a loss that passes features around a ring, but those ranks also average
their parameters' gradients with each other.
"""

import collections

import torch
import torch.distributed as dist

from papilio._backend.group import calls
from papilio._backend.group.grid import Grid
from papilio._backend.group.group import Group
from papilio._state import fsdp, parallelism
from papilio._state.replica import Replica


def _sizes(call: calls.Call) -> list[int]:
    return [tensor.numel() for tensor in call.values[0] if tensor.is_floating_point()]


class PipelineWatch:
    """Observes the script's messages until its first update."""

    def __init__(self, replica: Replica, group: Group, grid: Grid | None, job: str) -> None:
        """``group`` is the job's, and ``job`` names its kind in messages."""
        self._group = group
        self._grid = grid
        self._job = job
        self._replica = replica
        self._received: set[tuple[int | None, int]] = set()  # the sender, if known, and the size
        self._earlier_stages: set[int] = set()
        self._averaged: collections.Counter[int] = collections.Counter()  # elements, by peer
        calls.observe(["recv_", "recv_any_source_"], self._on_receive)
        calls.observe(["send"], self._on_send)

    def close(self) -> None:
        for observer in (self._on_receive, self._on_send, self._on_all_reduce):
            calls.stop_observing(observer)

    def _gradient_size(self) -> int:
        parameters = self._replica.parameters()
        return sum(parameter.numel() for parameter in parameters if parameter.grad is not None)

    def _has_begun_backward(self) -> bool:
        return torch._C._current_graph_task_id() >= 0 or self._gradient_size() > 0

    def _on_receive(self, call: calls.Call) -> None:
        if not self._has_begun_backward():
            source = call.argument("src")
            sender = None if source is None else dist.get_global_rank(call.group, source)
            self._received.update((sender, size) for size in _sizes(call))

    def _on_send(self, call: calls.Call) -> None:
        peer = dist.get_global_rank(call.group, call.argument("dst"))
        answered = {(sender, size) for sender in (peer, None) for size in _sizes(call)}
        if answered & self._received and self._has_begun_backward():
            if not self._earlier_stages:
                calls.observe(["allreduce_", "allreduce_coalesced_"], self._on_all_reduce)
            self._earlier_stages.add(peer)

    def _on_all_reduce(self, call: calls.Call) -> None:
        ranks = dist.get_process_group_ranks(call.group)
        self._averaged.update(dict.fromkeys(ranks, sum(_sizes(call))))

    def before_update(self) -> None:
        """Raises ValueError on each stage but the first."""
        self.close()
        if not self._earlier_stages:
            return
        in_job = self._group.global_ranks() or range(self._group.size)
        suspects = self._earlier_stages.intersection(in_job)
        suspects.difference_update(self._grid.replica if self._grid else ())
        groups = [wrapper.process_group for wrapper in self._replica.wrappers]
        for group in (*groups, *fsdp.replicate_groups(self._replica.model)):
            suspects.difference_update(dist.get_process_group_ranks(group))
        for peer in sorted(suspects):
            if self._averaged[peer] < self._gradient_size():
                parallelism.refuse_hand_written_stage(peer, self._job)
        self._earlier_stages.clear()
