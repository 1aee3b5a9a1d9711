"""Clips the updates of DiLoCo, and reports those that do not point the validators' way."""

import math
from collections.abc import Mapping

import torch

from papilio import _native
from papilio._backend.group.group import Group
from papilio._job.audits import auditor, buckets, distance
from papilio._ledger.ledger import Audit

_DEVIATIONS = 4.0  # of the cosine of a random direction


class Directions:
    """Belongs to one round. ``scales`` has the expected size of each update that counts."""

    def __init__(self, group: Group, scales: Mapping[int, float], peak: float) -> None:
        miners = group.miners()
        candidates = sorted((scales.keys() & miners or scales.keys()) - {group.rank})
        self._target = auditor.secret.choice(candidates) if candidates else -1
        retained = sorted(scales.keys() - miners | {self._target}) if candidates else []
        by_rank = [scales.get(rank, 0) for rank in range(group.size)]
        ceiling = buckets.CEILING * peak
        self.clipping = _native.load().Clipping(by_rank, list(miners), ceiling, retained)

    def audits(self, dtype: torch.dtype, step: int) -> list[Audit]:
        """Call it after the average. It is empty if this rank had nothing to compare."""
        sent: dict[int, torch.Tensor] = {}
        usual: dict[int, torch.Tensor] = {}
        for rank, start, values in buckets.take_chunks(self.clipping, dtype):
            if rank == self._target:
                sent[start] = values
            elif 0 < (norm := distance.norm([values])) < math.inf:
                usual[start] = values / norm + usual.get(start, 0)
        if not usual:
            return []
        lengths = distance.norm(usual.values()) * distance.norm(sent[start] for start in usual)
        product = sum(sent[at].double().dot(usual[at].double()).item() for at in usual)
        cosine = product / lengths if 0 < lengths < math.inf else 0.0
        chance = _DEVIATIONS / math.sqrt(sum(map(len, usual.values())))
        return [Audit(self._target, step, 1 - cosine, cosine > chance)] if chance < 1 else []
