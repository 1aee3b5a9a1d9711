"""How a member's definition of a job is compared with the job's. The rules are pure.

A definition consists of sections, and a section of named plain values. A value that only one side
has is not compared.
"""

import enum
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from papilio._job.transfer.donors import prevailing

Fields = dict[str, Any]
MANIFEST = "the manifest"  # a field of the rules
_TOLERANCE = 0.02  # of a norm; image decoders differ by much more than processors do


class Section(str, enum.Enum):
    RULES = "rules"  # they decide which collectives follow
    SETTINGS = "settings"  # the model and the hyperparameters
    LOOP = "loop"
    ORDER = "order"  # of this epoch's data, and the content of a stream
    BATCHES = "batches"  # their size, where it cannot differ
    SAMPLES = "samples"


Sections = dict[Section, Fields]
SETUP = (Section.RULES, Section.SETTINGS)
DATA = (Section.ORDER, Section.BATCHES, Section.SAMPLES)
# The ranks of a cluster have one owner, who may let these differ on purpose.
_FREE_IN_CLUSTERS = (Section.SETTINGS, Section.SAMPLES)


class Misfit(Exception):
    """Its text continues a sentence that says that the job cannot resume."""


def optimizer_name(index: int) -> str:
    return f"optimizer {index}" if index else "the optimizer"


def group_name(index: int, optimizer: str) -> str:
    return f"group {index} of {optimizer}"


class Difference(NamedTuple):
    section: Section
    name: str
    own: Any
    theirs: Any

    def refuses(self, invited: bool) -> bool:
        return invited or self.section not in _FREE_IN_CLUSTERS

    def describe(self, other: str = "the job") -> str:
        own, theirs = (one["text"] if isinstance(one, dict) else one for one in self[2:])
        return f"{self.name} is {own} here, but {theirs} in {other}"


def agree(own: Any, theirs: Any) -> bool:
    """A dict summarizes data: ``exact`` must be equal, and ``sums`` close, relative to ``norm``."""
    if not (isinstance(own, dict) and isinstance(theirs, dict)):
        return own == theirs
    margin = _TOLERANCE * max(own["norm"], theirs["norm"])
    pairs = zip(own["sums"], theirs["sums"], strict=False)
    return own["exact"] == theirs["exact"] and all(abs(a - b) <= margin for a, b in pairs)


def differences(own: Sections, job: Sections) -> Iterator[Difference]:
    for section, fields in own.items():
        theirs = job.get(section, {})
        for name, value in fields.items():
            if name in theirs and not agree(value, theirs[name]):
                yield Difference(section, name, value, theirs[name])


class Claim(NamedTuple):
    digest: int
    proven: bool  # the rank has passed an earlier comparison of the same sections


def reference(claims: Mapping[int, Claim], invited: bool) -> int:
    """The validator whose definition becomes the job's. A newcomer never overrules the members.

    With invitations, the lowest rank decides, which is the founder at the start. A cluster has no
    founder, so the majority decides.
    """
    proven = {rank: one for rank, one in claims.items() if one.proven} or claims
    common = prevailing({rank: one.digest for rank, one in proven.items()}, ())
    return min(rank for rank, one in proven.items() if invited or one.digest == common)
