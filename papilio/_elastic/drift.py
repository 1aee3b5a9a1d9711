"""Finds objects that the job treats as equal on all members, although they differ.

The job cannot know whose copy is right. An object may have changed only on the leader, which the
others should then follow, or a returned rank may have updated it at other steps than the rest.
"""

import zlib
from typing import Any

import torch

from papilio._job.checks.norms import Sketch, sketch
from papilio._job.job import Job
from papilio._state import companions
from papilio._state.replica import Replica

REMEDY = (
    "Update it on all ranks, at steps that depend on job.step. Keep what only the leader knows in "
    "job.values, and pass what each rank owns in `local`"
)


def _summary(replica: Replica, thing: Any) -> list:
    """Running statistics differ by design. In a plain object, only their shapes identify them."""
    is_module = isinstance(thing, torch.nn.Module)
    state = replica.snapshot(
        {}, state=list(thing.parameters()) if is_module else thing.state_dict()
    )
    ignored = () if is_module else {buffer.shape for buffer in replica.model.buffers()}
    return [
        zlib.crc32(state.description()),
        *sketch(t for t in state.tensors if t.shape not in ignored),
    ]


def find_drift(job: Job) -> dict[int, tuple[bool, str]]:
    """A collective. Says of each validator that differs from its lowest counterpart whether its
    tensors do, and describes the difference."""
    own = {
        name: _summary(job.replica, thing)
        for name, thing in job.replica.things.items()
        if not (name in job.replica.per_rank or companions.is_scheduler(thing))  # see the check
    }
    rows = job.group.gather_json(own)
    found = {}
    for rank, row in rows.items():
        first = next(one for one in job.membership.layout.counterparts_of(rank) if one in rows)
        for name in sorted(row.keys() & rows[first].keys()):
            ours, theirs = row[name], rows[first][name]
            in_tensors = Sketch(*ours[1:]).differs(Sketch(*theirs[1:]))
            if in_tensors or (ours[0] != theirs[0] and rank not in found):
                text = f"the {name.rpartition('_')[0]} of rank {rank} differs from that of rank"
                found[rank] = (in_tensors, f"{text} {first}")
    return found
