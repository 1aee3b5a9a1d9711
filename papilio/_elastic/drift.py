"""Notices objects that the job treats as equal on all members, although they differ.

The job cannot know whose copy is right. An object may have changed only on the leader, which the
others should then follow, or a returned rank may have updated it at other steps than the rest.
"""

import json

import torch

from papilio._job.job import Job
from papilio._state import companions


def _digests(job: Job) -> dict[str, int]:
    """The check compares what a scheduler sets. Buffers, such as running means, may differ."""
    replica = job.replica
    digests = {}
    for name, thing in replica.things.items():
        if name in replica.per_rank or companions.is_scheduler(thing):
            continue
        if isinstance(thing, torch.nn.Module):
            digests[name] = replica.snapshot({}, parameters=list(thing.parameters())).digest()
        else:
            digests[name] = replica.snapshot({name: thing}).digest()
    return digests


def report_drift(job: Job) -> None:
    """A collective."""
    texts = job.group.gather_bytes(json.dumps(_digests(job)).encode(), limit=0).validators
    ranks = [
        rank for rank in job.membership.layout.counterparts_of(job.group.rank) if rank in texts
    ]
    if not job.joined or ranks[:1] != [job.group.rank]:
        return
    rows = {rank: json.loads(texts[rank] or "{}") for rank in ranks}
    for name, digest in rows[ranks[0]].items():
        if others := [rank for rank, row in rows.items() if row.get(name, digest) != digest]:
            job.replica.say_once(
                f"the {name.rpartition('_')[0]} of rank {', '.join(map(str, others))} differs from "
                f"that of rank {ranks[0]}, although checkpoints and returning ranks get only one "
                "of them. Update it on all ranks, at steps that depend on job.step. Keep what only "
                "the leader knows in job.values, and pass what each rank owns in `local`"
            )
