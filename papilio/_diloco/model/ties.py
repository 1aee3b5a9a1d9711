"""Refuses a weight that the script ties across stages, if the rounds would separate its copies."""

import collections

import torch
import torch.distributed as dist

from papilio._diloco.model.member_tensors import MemberTensors
from papilio._state import dtensors
from papilio._state.checksum import checksum

# Stages with one seed begin with equal weights, and with layers that begin as the identity they
# even have equal gradients at first.
_STEPS = 5


class TieWatch:
    """Two matrices are tied if they begin with equal values and keep getting equal gradients."""

    def __init__(self, model: torch.nn.Module, tensors: MemberTensors) -> None:
        self._tensors = tensors
        self._own = {
            tensors.prefix + name: parameter
            for name, parameter in model.named_parameters()
            if parameter.requires_grad and parameter.dim() > 1
        }
        self._groups: list[set[tuple[int, str]]] | None = None  # of ranks and names
        self._steps: collections.Counter[tuple[int, str]] = collections.Counter()

    def _checksums(self, tensors: dict[str, torch.Tensor]) -> dict[tuple[int, str], str]:
        """A collective. The ranks of two stages have equal shards of a tied DTensor."""
        own = {
            name: f"{list(tensor.shape)} {checksum([dtensors.local(tensor.detach())])}"
            for name, tensor in tensors.items()
        }
        rows = self._tensors.gather_json(own).items()
        return {(rank, name): text for rank, row in rows for name, text in row.items()}

    def _gradients(self) -> dict[str, torch.Tensor]:
        """Leaves out those that are zero or not finite, which say nothing."""
        holders = set().union(*self._groups or ())
        found = {n: p.grad for n, p in self._own.items() if (dist.get_rank(), n) in holders}
        return {
            name: gradient
            for name, gradient in found.items()
            if gradient is not None and not gradient.is_sparse
            if (local := dtensors.local(gradient)).any() and local.isfinite().all()
        }

    @staticmethod
    def _may_be_tied(group: set[tuple[int, str]]) -> bool:
        return len({rank for rank, _ in group}) > 1 and len({name for _, name in group}) > 1

    def _split(self, group: set, checksums: dict[tuple[int, str], str]) -> list[set]:
        parts = collections.defaultdict(set)
        for holder in group:
            parts[checksums.get(holder)].add(holder)
        return list(filter(self._may_be_tied, parts.values()))

    def before_update(self) -> None:
        """A collective of the member, until it knows that no weights are tied."""
        if self._groups is None:
            values = self._checksums(self._own)
            self._groups = self._split(set(values), values)
        if not self._groups:
            return
        gradients = self._checksums(self._gradients())
        self._groups = [part for group in self._groups for part in self._split(group, gradients)]
        self._steps.update(gradients.keys())
        if tied := [sorted(group) for group in self._groups if self._steps[min(group)] >= _STEPS]:
            (rank, name), *others = min(tied)
            other_rank, other = next(one for one in others if one[1] != name)
            raise ValueError(
                f"papilio: {name} on rank {rank} and {other} on rank {other_rank} are tied, "
                "because they have equal values and gradients, but DiLoCo would round each of them "
                "differently. Pass codec='raw' without orthogonalize=True, or do not tie them"
            )
