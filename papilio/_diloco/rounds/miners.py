"""What the rounds need from the miners of a job, which are no members of its group meanwhile."""

from collections.abc import Callable, Collection, Iterator
from typing import Any, NamedTuple

from papilio._diloco.records import Round
from papilio._diloco.rounds.handoff import Handoff
from papilio._diloco.rounds.means import Mean
from papilio._diloco.rules.meeting_rules import Meeting, Status
from papilio._diloco.rules.round_rules import Entry

OTHERS = -1  # stands for many miners where a rank is expected


class Contribution(NamedTuple):
    """A miner's update, which its home adds to its own."""

    home: int
    rank: int
    steps: int
    weight: int
    samples: dict[int, int]  # of each rank of its host
    norm: float  # after the clipping


class Miners:
    """This base class stands for a job without invitations, which has none."""

    present = False  # in the latest meeting, on which all validators agree
    replays = False  # in this loop

    @property
    def listens(self) -> bool:
        """Whether a miner may ask this rank for the result of a round."""
        return False

    @property
    def bytes_sent(self) -> int:
        """The bytes that this rank has sent to miners, which the group's counters omit."""
        return 0

    # On the training thread, while it has the group.

    def open(self) -> None:
        """The job has been created."""

    def begin(self, handoff: Handoff) -> None:
        """A collective. The rounds of a loop or an epoch begin."""

    def settle(self, place: str) -> None:
        """A collective. They have ended."""

    def explain_rest(self) -> None:
        """Logs the work that has had no audit when the loop ends."""

    def before_finish(self) -> None:
        """A loop has ended."""

    def count_unfinished(self) -> int:
        """At the end of a loop, counts the connected miners that lack the final state."""
        return 0

    def leave(self) -> None:
        """This rank has been evicted."""

    def close(self) -> None:
        """The job is closed."""

    # On the training thread, beside the rounds.

    def has_audit(self) -> bool:
        return False

    def replay(self, resume: Callable[[], bool]) -> Iterator[tuple[Any, float]]:
        """Yields batches with the weights of their gradients."""
        return iter(())

    # On the rounds' thread, in this order.

    def on_wait(self) -> None:
        """It is called often, while the outer state is consistent."""

    def complete(self, status: Status) -> Status:
        return status

    def attend(self, meeting: Meeting) -> None:
        """A collective."""

    def limits(self) -> tuple[Collection[int], dict[int, int]]:
        """The miners that hold data, and the unused units that each validator may keep."""
        return (), {}

    def conclude(self, meeting: Meeting) -> None:
        """Deals their data, and tells the meeting what they need."""

    def open_round(self) -> None:
        """Asks for their updates."""

    def collect(self) -> float:
        """A collective. Returns the seconds for which it has waited."""
        return 0.0

    def admit(self, own: Entry | None, length: int) -> list[Contribution]:
        """A collective. ``own`` describes this rank's progress in the buffer, if it is sound."""
        return []

    def add(self, factor: float) -> None:
        """Adds this rank's contributions to the buffer, each times its weight and this factor."""

    def commit(self, lost: Collection[int], round: int, best: int) -> dict[int, str]:
        """``best`` has the most samples of a validator. Returns why miners did not count."""
        return {}

    def on_round(self, one: Round, mean: Mean | None) -> None:
        """``mean`` is None if the round has changed no weight."""

    def end_round(self) -> None:
        """Tells them about it."""
