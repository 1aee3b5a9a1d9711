"""Checks that submitted weights arrive, because the chain drops a failed reveal in silence."""

from typing import NamedTuple

from papilio.integrations._bittensor.subnet import State

_ROUNDING = 2  # of 65535; the chain scales the values once more


class Submission(NamedTuple):
    weights: dict[int, int]  # by UID, as the chain should store them
    before: State

    def is_due(self, now: State) -> bool:
        return now.block > self.before.block + self.before.reveal_blocks

    def is_stored(self, now: State) -> bool:
        """A UID that has gone to another hotkey since may have lost its weight."""
        return all(
            abs(self.weights.get(uid, 0) - now.own_weights.get(uid, 0)) <= _ROUNDING
            for _, uid in self.before.uids.items() & now.uids.items()
        )


def take_decided(waiting: list[Submission], now: State) -> Submission | None:
    """Removes all submissions up to the newest one that is stored or overdue, and returns that."""
    for index in reversed(range(len(waiting))):
        submission = waiting[index]
        if submission.is_stored(now) or submission.is_due(now):
            del waiting[: index + 1]
            return submission
    return None
