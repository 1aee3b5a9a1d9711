"""Ends a rank whose replica is broken while its training thread is blocked in a collective.

A collective within the replica waits for a frozen rank, and NCCL also waits for a dead one. The
blocked rank still responds, so the other replicas would wait for it until ``busy_timeout``.
"""

import contextlib
import os
import threading
from collections.abc import Callable
from typing import NoReturn

from papilio._backend.group.group import Group
from papilio._log import logger
from papilio._membership.discovery.discovery import connect
from papilio._membership.membership import Membership

LOOK = 0.25  # seconds between looks
_GRACE = 4  # looks, in which the training thread can raise an ordinary exception
_PING = 1.0  # seconds between the messages of an idle rank
_PRESENT = ("self", "live", "blacklisted", "joining")


def drop_out_message(rank: int, replica: list[int], why: str) -> str:
    return (
        f"papilio: rank {rank} drops out with its replica (ranks {replica}), because {why}. "
        "Restart all of these ranks, as `papilio run --restarts K` does; they then get their "
        "state from another replica"
    )


def exit_now(message: str) -> NoReturn:
    with contextlib.suppress(OSError, ValueError):
        logger.error(message)
    os._exit(1)


class Guard(threading.Thread):
    def __init__(self, membership: Membership, spanning: Callable[[], list[Group]]) -> None:
        """``spanning`` returns the other groups in which other replicas may wait for this rank."""
        super().__init__(name="papilio-replica", daemon=True)
        self.armed = membership.was_member
        self._membership = membership
        self._replica = membership.layout.replica_of[membership.rank]
        self._spanning = spanning
        self.has_released = False  # the replica is then broken, even if the silent rank resumes
        self._discovery = connect(membership.group)
        self._patience = membership.group.option("patience")
        self._looks = 0  # in a row that found the replica broken
        self._ended = threading.Event()

    def run(self) -> None:
        while not self._ended.wait(LOOK) and not self._membership.group.is_shut_down:
            with contextlib.suppress(RuntimeError):  # the group is changing its members
                self._look()
        del self._discovery  # closes the connection

    def stop(self) -> None:
        self._ended.set()
        self.join(2.0)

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

    def _look(self) -> None:
        membership = self._membership
        states = self._states() if self.armed and membership.rank in membership.members else {}
        present = [rank for rank, state in states.items() if state in _PRESENT]
        lost = [rank for rank in self._replica if rank not in present]
        # The last replica has nobody to restart from, so it keeps waiting.
        self._looks = self._looks + 1 if lost and membership.layout.complete(present) else 0
        for rank in lost if self._looks > _GRACE else []:
            if states[rank] == "silent":
                self._release_others(rank)
            elif states[rank] != "left" or self._has_failed(rank):
                exit_now(drop_out_message(membership.rank, self._replica, f"rank {rank} is lost"))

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
        waited = (self._looks - _GRACE) * LOOK
        return waited > self._patience and rank not in self._discovery.finished()
