"""Compares the copies that tensor-parallel ranks hold of the layers that they do not split.

Nothing averages their gradients, so they stay equal only while the ranks compute alike. The
continuous check cannot see that, because it compares a rank only with its counterparts.
"""

import dataclasses
import json
import math

import torch

from papilio._errors import Diverged
from papilio._job.job import Job
from papilio._state import averaging, dtensors, subclasses
from papilio._state.checksum import read
from papilio._state.records import Record

_SAMPLED = 4096  # elements of each parameter
_SUMS = 4  # whose distance estimates that of the samples
_TOLERANCE = 0.01  # relative; kernels that are not deterministic stay far below it
_EARLY = (4, 16, 64)  # steps; a difference in them comes from the script, and ends the job
_INTERVAL = 1024  # steps


@dataclasses.dataclass
class _Known(Record):
    steps: int = 0  # since the job's last start
    names: list[str] = dataclasses.field(default_factory=list)  # equal on all partners then
    is_needed: bool = False  # by any rank


def _sketch(parameter: torch.Tensor) -> list[torch.Tensor]:
    values = subclasses.plain(parameter)[0].detach().reshape(-1)[:_SAMPLED].float()
    padded = torch.nn.functional.pad(values, (0, -len(values) % _SUMS))
    return [values.norm(), *padded.view(-1, _SUMS).sum(0)]


class Copies:
    def __init__(self, job: Job) -> None:
        self._job = job
        self._known = job.replica.runtime["copies"] = _Known()

    def _partners(self) -> list[int]:
        """The ranks with which this one splits a parameter without averaging its gradient."""
        replica = self._job.replica
        parameters = dict(replica.model.named_parameters())
        for name, averaged in averaging.averaged_over(replica):
            for ranks in dtensors.splitting_ranks(parameters[name]):
                if not set(ranks) <= set(averaged):
                    return ranks
        return []

    def _gather(self, names: list[str] | None) -> list[dict[str, list[float]]]:
        """A collective. Returns the sketches of those parameters on this rank and its partners."""
        partners = self._partners()
        parameters = {
            name: parameter
            for name, parameter in self._job.replica.model.named_parameters()
            if partners and (names is None or name in names) and parameter.requires_grad
            if parameter.is_floating_point() and subclasses.plain(parameter)
            if partners not in dtensors.splitting_ranks(parameter)
        }
        values = iter(read([value for tensor in parameters.values() for value in _sketch(tensor)]))
        own = {name: [next(values) for _ in range(1 + _SUMS)] for name in parameters}
        texts = self._job.group.gather_bytes(json.dumps(own).encode()).everyone
        return [own, *(json.loads(texts[rank]) for rank in partners if rank in texts)]

    def begin(self) -> None:
        """A collective of the job's first members. Parameters that differ now are no copies."""
        own, *others = self._gather(None)
        known = self._known
        known.names = [name for name in own if all(own[name] == row.get(name) for row in others)]
        known.is_needed = any(self._job.group.gather(bool(known.names)).everyone.values())

    def on_step(self) -> None:
        """A collective after some steps."""
        known = self._known
        known.steps += 1
        if not known.is_needed or (known.steps not in _EARLY and known.steps % _INTERVAL):
            return
        own, *others = self._gather(known.names)
        size = math.hypot(*(sketch[0] for sketch in own.values()))
        for row in others:
            distances = {
                name: math.dist(own[name][1:], row[name][1:]) for name in own if name in row
            }
            if math.hypot(*distances.values()) > _TOLERANCE * size:
                return self._report(max(distances, key=distances.__getitem__))

    def _report(self, name: str) -> None:
        text = (
            f"the tensor-parallel ranks {self._partners()} hold copies of {name}, which have "
            "drifted apart. Give these ranks the same batches and the same seed, and all-reduce "
            "the gradients of sequence-parallel layers"
        )
        if self._known.steps > _EARLY[-1]:
            return self._job.replica.say_once(text)
        error = Diverged(f"papilio: {text}. If they are meant to differ, pass check=False")
        error.ranks = tuple(self._partners())
        error.reason = "corrupt"
        raise error
