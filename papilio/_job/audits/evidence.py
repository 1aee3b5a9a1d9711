"""Whether a member fails more often than the others. The rules are pure, so all members agree.

A script may be unable to repeat some batches, for example because it augments them with a private
generator. Honest members then fail now and then, but all of them equally often.
"""

import collections
import dataclasses
import math
from collections.abc import Collection, Iterable, Sequence

from papilio._job.audits.rules import EXPIRY
from papilio._state.records import Record

WITNESSES = 4  # other miners whose gradients a validator recomputes while it doubts a member
_KEPT = 256  # audited steps
# The largest probability with which chance may explain a member's failures. Once others fail too,
# the test is repeated all the time, so it must be much stricter.
_CHANCE, _CHANCE_AMONG_FAILURES = 1e-4, 1e-9


def witnesses(
    miners: Sequence[int], validators: Sequence[int], validator: int, draw: float
) -> list[int]:
    """Divides the miners among the validators, from a place that ``draw`` in [0, 1) selects."""
    first = int(draw * len(miners))
    rotated = [*miners[first:], *miners[:first]]
    return rotated[validators.index(validator) :: len(validators)][:WITNESSES]


@dataclasses.dataclass
class Evidence(Record):
    steps: dict[int, dict[int, bool]] = dataclasses.field(default_factory=dict)  # who has failed

    def add(self, count: int, comparisons: Iterable[tuple[int, bool]]) -> None:
        """Takes the rank and whether it failed, for each recomputation of step ``count``."""
        balance: collections.Counter[int] = collections.Counter()
        for rank, failed in comparisons:
            balance[rank] += 1 if failed else -1
        recent = [at for at in sorted(self.steps) if at > count - EXPIRY][1 - _KEPT :]
        self.steps = {at: self.steps[at] for at in recent}
        self.steps[count] = {rank: votes >= 0 for rank, votes in balance.items()}

    def forget(self, rank: int) -> list[bool]:
        """Returns whether the member failed, for each of its results."""
        return [results.pop(rank) for results in self.steps.values() if rank in results]

    def latest(self) -> dict[int, bool]:
        return {rank: failed for one in self.steps.values() for rank, failed in one.items()}

    def most_fail(self, candidates: Collection[int], controlled: bool) -> bool:
        """``controlled`` says that the validators have just reproduced each other's work."""
        results = [failed for rank, failed in self.latest().items() if rank in candidates]
        if controlled:
            return sum(results) > 1 and 3 * sum(results) > 2 * len(results)
        return 2 * sum(results) > len(results)

    def singles_out(self, rank: int) -> bool:
        """Fisher's exact test on the results since the member's first failure."""
        steps = list(self.steps.values())
        first = next((i for i, one in enumerate(steps) if one.get(rank)), len(steps))
        own = [one[rank] for one in steps[first:] if rank in one]
        everyone = [failed for one in steps[first:] for failed in one.values()]
        failures, passes = sum(everyone), len(everyone) - sum(everyone)
        as_bad = sum(
            math.comb(failures, number) * math.comb(passes, len(own) - number)
            for number in range(sum(own), len(own) + 1)
        )
        limit = _CHANCE if failures == sum(own) else _CHANCE_AMONG_FAILURES
        return as_bad / math.comb(len(everyone), len(own)) < limit
