"""Adds as much harm to an honest update as an audit's distance from the replay allows."""

from collections.abc import Callable, Sequence

import torch

from papilio._diloco.model.coding import Coding

_RADIUS = 0.3  # of the search, relative to the update
_SEARCH_STEPS = 4
_BISECTIONS = 8


def coded(coding: Coding, update: torch.Tensor) -> torch.Tensor:
    """Returns what a validator decodes."""
    parts = enumerate(coding.split(update.numpy()))
    return torch.cat([torch.from_numpy(coding.decode(*part)) for part in parts])


def largest_of(update: torch.Tensor, sizes: Sequence[int]) -> torch.Tensor:
    """Returns for each element the largest magnitude in its tensor."""
    return torch.cat([part.abs().max().expand(len(part)) for part in update.split(list(sizes))])


def find_harm(
    update: torch.Tensor, sizes: Sequence[int], gradient: Callable[[torch.Tensor], torch.Tensor]
) -> torch.Tensor:
    """Returns an addition that raises the attacker's objective, and that clipping hardly changes.

    ``gradient`` gives the objective's gradient after an addition.
    """
    radius = _RADIUS * update.norm()
    largest = largest_of(update, sizes)
    harm = torch.zeros_like(update)
    for _ in range(_SEARCH_STEPS):
        harm += radius * torch.nn.functional.normalize(gradient(harm), dim=0)
        harm = (update + harm).clamp(-largest, largest) - update
        harm *= radius / harm.norm().clamp_min(radius)
    return harm


def poisoned(
    update: torch.Tensor, harm: torch.Tensor, coding: Coding, distance: float
) -> torch.Tensor:
    """Adds the largest multiple of ``harm`` with which the relative ``distance`` holds."""
    honest = coded(coding, update)
    low, high = 0.0, 4.0
    for _ in range(_BISECTIONS):
        factor = (low + high) / 2
        if (coded(coding, update + factor * harm) - honest).norm() <= distance * honest.norm():
            low = factor
        else:
            high = factor
    return update + low * harm
