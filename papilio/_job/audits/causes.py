"""The honest causes of a failed audit. The rules are pure, so all members agree.

Members report their own conditions, so a cause only prevents a strike. It never verifies work.
"""

import dataclasses
from collections.abc import Collection, Mapping
from typing import NamedTuple

from papilio._job.audits.rules import TOLERANCE, Findings


class Conditions(NamedTuple):
    """Digests of what a gradient depends on besides the weights and the batch."""

    precision: int = 0
    masks: int = 0
    modes: int = 0
    buffers: int = 0  # 0 unless the loss depends on buffers that differ between the members


_DIFFERENCES = (
    ("computes in another precision", "use the same autocast and matmul precision on all ranks"),
    (
        "draws other dropout masks",
        "use the same kind of device, torch version and torch.compile, or train without dropout",
    ),
    ("has a module in another train/eval mode", "call model.train() after each evaluation"),
    (
        "has other values in buffers on which the loss depends",
        "let DDP broadcast the buffers, or keep them constant",
    ),
)


def describe(conditions: Mapping[int, Conditions], rank: int, other: int) -> str:
    """Is empty if the two ranks do not differ."""
    pairs = zip(_DIFFERENCES, conditions.get(rank, ()), conditions.get(other, ()), strict=False)
    if not (found := [texts for texts, one, two in pairs if one != two]):
        return ""
    what, remedies = zip(*found, strict=True)
    return f"rank {rank} {' and '.join(what)} than rank {other}; {', and '.join(remedies)}"


@dataclasses.dataclass
class Screening:
    findings: dict = dataclasses.field(default_factory=dict)  # the passed and the unexplained ones
    explained: dict[int, int] = dataclasses.field(default_factory=dict)  # the auditor, by target
    leaving: set[int] = dataclasses.field(default_factory=set)  # those of them that are outnumbered


def screen(
    findings: Findings,
    conditions: Mapping[int, Conditions],
    voters: Collection[int],
    candidates: Collection[int],
    passing: Collection[int] = (),
) -> Screening:
    """``conditions`` lacks the members without an excuse. ``passing`` passed their latest audit."""

    def alike(rank: int, among: Collection[int]) -> set[int]:
        return {other for other in among if conditions.get(other) == conditions[rank]}

    result = Screening()
    for auditor, finding in findings.items():
        rank = finding.rank
        if finding.error <= TOLERANCE or not describe(conditions, rank, auditor):
            result.findings[auditor] = finding
            continue
        # Without roles, a voter is a candidate too, and may cheat together with the target.
        others = alike(rank, voters) - {rank}
        if others.difference(candidates) or len(others) >= max(len(alike(auditor, voters)), 1):
            continue  # validators with the target's conditions judge it
        result.explained[rank] = auditor
        if len(alike(rank, conditions).difference(passing)) < len(alike(auditor, conditions)):
            result.leaving.add(rank)
    return result
