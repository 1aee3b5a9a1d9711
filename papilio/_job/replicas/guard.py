"""Ends a rank whose replica is broken while its training thread is blocked in a collective.

A collective within the replica waits for a frozen rank, and NCCL also waits for a dead one. The
blocked rank still responds, so the other replicas would wait for it until ``busy_timeout``.
"""

import contextlib
from collections.abc import Callable, Iterator

from papilio._backend.group.group import Group
from papilio._backend.runtime import _notes, _supervisor
from papilio._membership.discovery.discovery import Discovery, connect
from papilio._membership.membership import Membership

_GRACE = 4  # looks, in which the training thread can raise an ordinary exception
_PING = 1.0  # seconds between the messages of an idle rank
_PRESENT = ("self", "live", "blacklisted", "joining")


def drop_out_message(rank: int, replica: list[int], why: str) -> str:
    if _notes.has_told(_notes.Note.ONE_REPLICA):
        return (
            f"papilio: rank {rank} cannot continue, because {why}, and all ranks hold the model "
            "together. Restart all of them, as `papilio run --restarts K` does"
        )
    return (
        f"papilio: rank {rank} drops out with its replica (ranks {replica}), because {why}. "
        "Restart all of these ranks, as `papilio run --restarts K` does; they then get their "
        "state from another replica"
    )


class Guard:
    def __init__(self, membership: Membership, spanning: Callable[[], list[Group]]) -> None:
        """``spanning`` returns the other groups in which other replicas may wait for this rank."""
        self.armed = membership.was_member
        self._membership = membership
        self._replica = membership.layout.replica_of[membership.rank]
        self._spanning = spanning
        self.has_released = False  # the replica is then broken, even if the silent rank resumes
        self._discovery: Discovery | None = connect(membership.group)
        self._patience = membership.group.option("patience")
        self._looks = 0  # in a row that found the replica broken
        self._idle_groups: list[Group] = []  # in which no other replica may be ahead

    def start(self) -> None:
        _supervisor.add(self._look)

    def stop(self) -> None:
        _supervisor.remove(self._look)
        self._discovery = None  # closes the connection

    @contextlib.contextmanager
    def saving(self, averaging: list[Group]) -> Iterator[None]:
        """While this rank waits in job.save(), another replica's next average is a deadlock."""
        self._idle_groups = averaging
        try:
            yield
        finally:
            self._idle_groups = []

    def explain_failure(self) -> None:
        """The error of a shard collective does not say that a restart is the remedy."""
        states = self._states() if self.armed else {}
        if lost := [rank for rank in self._replica if states.get(rank, "live") not in _PRESENT]:
            self._say(f"rank {lost[0]} is lost")

    def _say(self, why: str) -> None:
        message = drop_out_message(self._membership.rank, self._replica, why)
        self._membership.say(message.removeprefix("papilio: "))

    def _states(self) -> dict[int, str]:
        return {
            peer.rank: "silent"
            if peer.state in _PRESENT and peer.last_seen > self._patience + _PING
            else peer.state
            for peer in self._membership.group.peers()
        }

    def _look(self) -> str | None:
        membership = self._membership
        if membership.group.is_shut_down:
            self.stop()
            return None
        idle = self._idle_groups
        if any(group.is_awaited() for group in idle) and idle is self._idle_groups:
            return (
                f"papilio: rank {membership.rank} exits, because it has called job.save() while "
                "another replica has begun the next step. Call job.save() at the same step on all "
                "ranks; after a signal, call job.request_exit() instead"
            )
        states = self._states() if self.armed and membership.rank in membership.members else {}
        present = [rank for rank, state in states.items() if state in _PRESENT]
        lost = [rank for rank in self._replica if rank not in present]
        # The last replica has nobody to restart from, so it keeps waiting.
        self._looks = self._looks + 1 if lost and membership.layout.complete(present) else 0
        for rank in lost if self._looks > _GRACE else []:
            if states[rank] == "silent":
                self._release_others(rank)
            elif states[rank] != "left" or self._has_failed(rank):
                return drop_out_message(membership.rank, self._replica, f"rank {rank} is lost")
        return None

    def _release_others(self, silent: int) -> None:
        """The others can then end their backward pass and evict the silent rank. This process
        stays until they have, because they may need its vote for a majority."""
        if not self.has_released:
            self.has_released = True
            self._say(f"rank {silent} does not respond")
            for group in self._spanning():
                group.shut_down()

    def _has_failed(self, rank: int) -> bool:
        """A rank leaves the group both after an exception and at the end of its script."""
        discovery = self._discovery
        if discovery is None or (self._looks - _GRACE) * _supervisor.LOOK <= self._patience:
            return False
        return rank not in discovery.finished()
