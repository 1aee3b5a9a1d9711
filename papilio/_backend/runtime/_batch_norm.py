"""Lets ``SyncBatchNorm`` normalize over the batches of the ranks that are present."""

from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.modules import _functions

from papilio import _native
from papilio._backend.group.group import Group
from papilio._reports import report_from


def _pool(rows: Sequence[torch.Tensor], absent: set[int]) -> None:
    """Writes the statistics of the present ranks' joint batch into the absent ranks' rows.

    A count of zero would also give the right mean and variance. But the backward pass divides a sum
    that is scaled to the whole group by the total count, so that count must be scaled too.
    """
    present = torch.stack([row for rank, row in enumerate(rows) if rank not in absent]).double()
    usable = present[present[:, -1] >= 1]
    if not len(usable):
        return
    means, inverse_deviations, counts = usable.split(present.shape[1] // 2, dim=1)
    weights = counts / counts.sum()
    mean = (weights * means).sum(0)
    variance = (weights * (inverse_deviations**-2 + (means - mean) ** 2)).sum(0)
    pooled = torch.cat([mean, variance.rsqrt(), present[:, -1:].mean(0).round()])
    for rank in absent:
        rows[rank].copy_(pooled)


def _pooling(gather: Callable) -> Callable:
    exempt = _native.load().exempt(gather)

    def pooled(output: Any, own: torch.Tensor, group: Any, async_op: bool) -> None:
        if (handle := Group.if_papilio(group)) is None or not handle.is_member:
            return exempt(output, own, group)
        work = exempt(output, own, group, async_op=True)
        work.wait()
        report = report_from(_native.load().work_report(work))
        if report.outcome != "complete" and handle.is_member:
            present = {rank for chunk in report.chunks for rank in chunk.contributors}
            absent = {*report.blamed, *report.late, *(set(range(handle.size)) - present)}
            _pool(output if isinstance(output, list) else output.view(handle.size, -1), absent)
        return None

    return pooled


class _Collectives:
    """``torch.distributed``, as ``SyncBatchNorm`` sees it."""

    def __getattr__(self, name: str) -> Any:
        found = getattr(dist, name)
        return _pooling(found) if name.startswith("all_gather") else found


def install() -> None:
    _functions.dist = _Collectives()  # type: ignore[assignment]
