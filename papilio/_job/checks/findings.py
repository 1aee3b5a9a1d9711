"""What the judge can find, and the sentences in which a training reports it."""

import enum
from typing import Any, NamedTuple


class Kind(enum.Enum):
    WEIGHTS = "has other weights than {member} {other} and is repaired"
    HYPERPARAMETERS = "has other hyperparameters and is repaired"
    NORM = "has a {update} norm of {norm:.3g}, {ratio:.3g} times the usual maximum"
    ZEROS = "has had zero {update}s for {count} {period}s"
    NOT_FINITE = "has NaN or Inf in its {update}"
    OVERFLOWS = "has NaN or Inf in its {update} at every loss scale"


class Finding(NamedTuple):
    rank: int
    kind: Kind
    facts: dict[str, Any]
    term: int = 0  # of the exclusion that it causes

    def describe(self, member: str = "rank", update: str = "gradient", period: str = "step") -> str:
        text = self.kind.value.format(member=member, update=update, period=period, **self.facts)
        if self.term:
            text += f" (norm_limit={self.facts['limit']:g})" if self.kind is Kind.NORM else ""
            text += f", and is banned until it has {self.term} clean {period}s"
        elif self.kind in (Kind.NORM, Kind.ZEROS, Kind.NOT_FINITE):
            text += "; check its data"
        return f"{member} {self.rank} {text}"
