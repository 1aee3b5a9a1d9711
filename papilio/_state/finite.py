"""Finds NaN and Inf in a training state, and words the error with which a job then stops."""

import math
from collections.abc import Iterable, Iterator, Mapping

import torch

from papilio._errors import Diverged
from papilio._state import subclasses
from papilio._state.checksum import read
from papilio._state.records import Position

MOST_BAD_STEPS = 20  # in a row
_CHECK_DATA = (
    "Check the data, the precision and the learning rate, or go back to an earlier checkpoint and "
    "skip the data after it"
)


def _sum_of(tensor: torch.Tensor) -> torch.Tensor:
    values = tensor._values() if tensor.is_sparse else tensor.detach()
    if values.is_complex():
        values = torch.view_as_real(values.resolve_conj())
    return values.sum(dtype=torch.promote_types(values.dtype, torch.float32))


def _sums(tensors: Iterable[tuple[str, torch.Tensor]]) -> Iterator[tuple[str, float]]:
    """A sum shows NaN and Inf without a copy of the tensor. It waits for the GPU once."""
    sums = [
        (name, _sum_of(part))
        for name, tensor in tensors
        if not torch.nn.parameter.is_lazy(tensor)
        for part in subclasses.plain(tensor)
        if (part.is_floating_point() or part.is_complex()) and part.itemsize > 1
        if not (part.is_meta or part.is_nested) and (part.layout == torch.strided or part.is_sparse)
    ]
    return zip((name for name, _ in sums), read([total for _, total in sums]), strict=True)


def first_ruined(weights: Mapping[str, torch.Tensor]) -> str | None:
    """Names a weight that has NaN or Inf. Only -Inf passes, because masks consist of it."""
    return next((name for name, total in _sums(weights.items()) if not total < math.inf), None)


def have_nan(tensors: Iterable[torch.Tensor]) -> bool:
    return any(math.isnan(total) for _, total in _sums(("", tensor) for tensor in tensors))


def moments_of(optimizers: Iterable) -> Iterator[torch.Tensor]:
    """The tensors of their state, except for scalars."""
    states = (state for optimizer in optimizers for state in optimizer.state.values())
    values = (value for state in states if isinstance(state, dict) for value in state.values())
    return (value for value in values if torch.is_tensor(value) and value.dim())


def optimizers_have_nan(optimizers: Iterable) -> bool:
    """An infinite second moment only stops its weight, and optimizers train on with it."""
    return have_nan(moments_of(optimizers))


def buffers_have_nan(model: torch.nn.Module) -> bool:
    return have_nan(buffer for _, buffer in model.named_buffers())


def reset_ruined_statistics(model: torch.nn.Module) -> bool:
    """Restarts running statistics that a bad batch has ruined. Returns whether there were any."""
    norms = (module for module in model.modules() if hasattr(module, "reset_running_stats"))
    ruined = [norm for norm in norms if first_ruined(dict(norm.named_buffers()))]
    for norm in ruined:
        norm.reset_running_stats()  # type: ignore[operator]
    return bool(ruined)


def stopped(rank: int, position: Position, cause: str, remedy: str = _CHECK_DATA) -> Diverged:
    kept = "The job has no checkpoint"
    if position.last_good:
        kept = f"The last good checkpoint is {position.last_good}"
    if position.pending:
        kept += f", unless the write of {position.pending} succeeds"
    error = Diverged(
        f"papilio: rank {rank} stops at step {position.step}, because {cause}. {kept}. {remedy}"
    )
    error.ranks = (rank,)
    error.reason = "corrupt"
    return error
