"""Decides whether SIGTERM waits for a script's next checkpoint. The rules are pure."""

from typing import NamedTuple


class Notice(NamedTuple):
    received: float  # the time, in seconds like all others
    grace: float
    is_handled: bool  # the script may save on the signal, or merely leave its loop

    @property
    def longest_wait(self) -> float:
        """A script that saves on the signal keeps most of the grace period for that."""
        return self.grace / 3 if self.is_handled else self.grace

    def is_worth_waiting(self, expected: float, is_saving: bool) -> bool:
        """``expected`` is when the next checkpoint will be complete, or -inf if that is unknown.

        A script without a handler has nothing to lose, so its margin allows for uneven intervals.
        """
        if self.is_handled:
            return abs(expected - self.received) < self.longest_wait
        return is_saving or expected < self.received + 2 * self.grace

    def has_expired(self, now: float) -> bool:
        """Without a handler, the wait ends with the grace period, which a save may extend."""
        return self.is_handled and now >= self.received + self.longest_wait

    def describe_wait(self) -> str:
        return (
            "received SIGTERM; the ranks train on until the next checkpoint, for up to "
            f"{self.longest_wait:g} s ({'a third of ' * self.is_handled}--grace) or until a "
            "second signal"
        )
