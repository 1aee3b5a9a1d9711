"""Gives the progress of each weight matrix nearly equal singular values, and keeps its norm.

The inner optimizer moves a matrix mostly along a few directions, which are similar on all members.
Averaging removes noise from the weak directions, so they can take a longer step.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING

import torch

if TYPE_CHECKING:
    from papilio._diloco.model.weights import OuterWeights

# An odd polynomial that, applied five times, maps singular values in (0.002, 1] to about 1.
_LINEAR, _CUBIC, _QUINTIC, _ITERATIONS = 3.4445, -4.775, 2.0315, 5
_TABLES = (torch.nn.Embedding, torch.nn.EmbeddingBag)


def matrices(model: torch.nn.Module, parameters: Sequence[torch.Tensor]) -> list[int]:
    """The indices of the weight matrices and convolution kernels, without the embeddings."""
    modules = list(model.modules())
    tables = {id(one.weight) for one in modules if isinstance(one, _TABLES)}
    layers = (one for one in modules if hasattr(one, "kernel_size"))
    kernels = {id(p) for one in layers for p in one.parameters(recurse=False)}
    return [
        index
        for index, p in enumerate(parameters)
        if id(p) not in tables
        and (p.dim() == 2 or (p.dim() > 2 and id(p) in kernels))
        and 1 < p.shape[0] < p.numel()
    ]


def orthogonalize(progress: torch.Tensor, device: torch.device) -> None:
    """Changes a contiguous CPU tensor in place, and computes on that device."""
    matrix = progress.view(len(progress), -1)
    x = matrix.to(device)
    if not (largest := x.abs().max().item()):
        return
    x = (x.T if len(x) > x.shape[1] else x) / largest  # the squares neither vanish nor overflow
    norm = x.norm()
    x = x / norm
    for _ in range(_ITERATIONS):
        gram = x @ x.T
        x = torch.addmm(
            x, torch.addmm(gram, gram, gram, beta=_CUBIC, alpha=_QUINTIC), x, beta=_LINEAR
        )
    x = x * (norm / x.norm()) * largest
    matrix.copy_(x if x.shape == matrix.shape else x.T)


def orthogonalize_progress(weights: "OuterWeights", indices: Sequence[int]) -> None:
    """Changes these parameters' progress in the buffer."""
    views = weights.views(weights.buffer) if indices else []
    for index in indices:
        orthogonalize(views[index], weights.parameters[index].device)
