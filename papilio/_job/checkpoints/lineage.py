"""Which checkpoint continues which, and from which one a job resumes. The rules are pure.

Each start of a job begins a *run*. A checkpoint's lineage has the number of its newest ancestor
within each run, and its own number for its own run. Checkpoints of format 1 belong to the run "".
"""

import itertools
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple


class Saved(NamedTuple):
    number: int
    step: int
    job: str  # empty in format 1
    run: str
    lineage: dict[str, int]
    definition: int  # a checksum of the model's structure and the hyperparameters

    def precedes(self, lineage: Mapping[str, int]) -> bool:
        """Whether it is a part of that lineage."""
        return lineage.get(self.run, 0) >= self.number

    def is_related(self, other: "Saved") -> bool:
        return bool(self.lineage.keys() & other.lineage.keys())


def heads(found: Iterable[Saved]) -> list[Saved]:
    """Those that no other one continues, with the most steps first."""
    found = list(found)

    reach: dict[str, list[Saved]] = {}  # by run; those that reach furthest into it come first
    for one in found:
        for run in one.lineage:
            reach.setdefault(run, []).append(one)
    for run, others in reach.items():
        others.sort(key=lambda other: -other.lineage[run])

    def is_continued(one: Saved) -> bool:
        others = reach.get(one.run, [])
        later = itertools.takewhile(lambda other: one.precedes(other.lineage), others)
        return any(not other.precedes(one.lineage) for other in later)

    return sorted((one for one in found if not is_continued(one)), key=lambda one: one[1::-1])[::-1]


def choose(
    offers: Mapping[int, Sequence[Saved]], job: str, definition: int
) -> tuple[int, Saved] | None:
    """Returns the reader and its checkpoint, for a job with invitations.

    The founder, which comes first, may have chosen any folder. The others' checkpoints count only
    if they continue the founder's, or else belong to this job and this script.
    """
    founder, own = next(iter(offers.items()))

    def counts(one: Saved) -> bool:
        related = any(one.is_related(other) and one.job in (job, other.job) for other in own)
        return related or (one.job, one.definition) == (job, definition)

    usable = [(r, one) for r, some in offers.items() for one in some if r == founder or counts(one)]
    best = heads(one for _, one in usable)[:1]
    return next(((rank, one) for rank, one in usable if [one] == best), None)


def obsolete(found: Iterable[Saved], newest: Saved, keep: int) -> list[Saved]:
    """The ancestors of a complete checkpoint that its job has written, apart from the last ones."""
    ancestors = [
        one for one in found if one.job in ("", newest.job) and one.precedes(newest.lineage)
    ]
    return sorted(ancestors, key=lambda one: one.number)[:-keep]


def left_behind(
    found: Iterable[Saved], job: str, run: str, lineage: Mapping[str, int]
) -> list[Saved]:
    """The heads of this job that the running job does not continue."""
    ours = (one for one in found if one.job in ("", job))
    return [one for one in heads(ours) if one.run != run and not one.precedes(lineage)]


def successors(saved: Sequence[Sequence[int]], replicas: Sequence[Sequence[int]]) -> dict[int, int]:
    """Maps the ranks of a checkpoint's replicas to those at the same places of this job's.

    It is empty if the replicas have another size. Surplus ranks get numbers beyond the job's.
    """
    width = len(replicas[0])
    if any(len(ranks) != width for ranks in saved):
        return {}
    old = [rank for ranks in saved for rank in ranks]
    new = [rank for ranks in replicas for rank in ranks]
    return dict(zip(old, [*new, *range(len(new), len(old))], strict=False))
