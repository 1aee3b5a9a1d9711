"""Lets the ranks of a member leave the job and ask for admission together."""

import contextlib
import threading
import time
from collections.abc import Callable
from typing import Any

from papilio._backend.group.group import Group
from papilio._backend.group.view import View, is_miner
from papilio._diloco.model.member_link import MemberLink
from papilio._membership.followers import Followers
from papilio._membership.membership import POLL, Membership, meet_members


class DiLoCoMembership(Membership):
    """Members have different sizes, and each rank knows only the ranks of its own."""

    def __init__(
        self, group: Group, followers: Followers, wait: float, link: MemberLink | None
    ) -> None:
        super().__init__(group, followers, wait)
        self._link = link
        if link:
            self.party = list(link.ranks)
        self._is_miner = group.credentials is not None and is_miner(group.record)
        self._away_until = 0.0
        self._newest = group.view().number  # of the views that this process has entered

    def _say_backoff(self, why: str, term: float) -> None:
        super()._say_backoff(why, term)
        self._away_until = time.monotonic() + term

    def _stays_away(self) -> bool:
        _, finishing = self.discovery.progress()
        return time.monotonic() < self._away_until and not finishing

    def take_leave(self) -> None:
        """A rank leaves when another rank of its member is evicted, and that eviction has just made
        the members agree on a view that includes this rank. They would wait for it there for
        several times the patience, so it enters that view and leaves again."""
        view = None if self._is_miner else self.discovery.newest_view()
        if view is None or view.number <= self._newest or self.rank in view.absent + view.fresh:
            return
        is_own = view.records[self.rank] == self.group.record
        if is_own and meet_members(self.group, self.discovery)[0]:
            self._enter(view)
            self.withdraw()

    def _enter(self, view: View) -> None:
        self._newest = view.number
        super()._enter(view)

    def join(self, is_awaited: Callable[[], bool] = lambda: True) -> bool:
        """The ranks of a validator ask together, once the backoff of each has ended."""
        link = None if self._is_miner else self._link
        while link and any(link.gather("the end of a backoff", self._stays_away(), self._wait)):
            self.take_leave()
            time.sleep(5 * POLL)
        self._away_until = 0.0

        def waits_on() -> bool:
            if self._link:
                self.take_leave()
            return is_awaited()

        return super().join(waits_on)


class MemberUnit:
    """The job's ``Unit``. A rank outside takes its leave even while it waits for the others."""

    def __init__(self, link: MemberLink, membership: DiLoCoMembership) -> None:
        self.ranks = link.ranks
        self._link = link
        self._membership = membership

    def gather(self, what: str, value: Any, limit: float | None = None) -> list:
        if not self._membership.group.is_alone:
            return self._link.gather(what, value, limit)
        done = threading.Event()
        thread = threading.Thread(target=self._poll, args=[done], name="papilio-leave", daemon=True)
        thread.start()
        try:
            return self._link.gather(what, value, limit)
        finally:
            done.set()
            thread.join()

    def _poll(self, done: threading.Event) -> None:
        while not done.wait(5 * POLL):
            with contextlib.suppress(RuntimeError):  # the request to join reports a lost store
                self._membership.take_leave()
