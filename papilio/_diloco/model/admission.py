"""Admits the ranks of a member together, although a view admits only three ranks."""

import collections
import contextlib
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from papilio._backend.group.group import Group
from papilio._backend.group.view import View, is_miner
from papilio._diloco.model.member_link import MemberLink
from papilio._errors import Evicted
from papilio._membership.followers import Followers
from papilio._membership.membership import POLL, Membership, meet_members

_ASSEMBLY = 10.0  # seconds that the members wait for the next rank of a joining member


class _Arrival(NamedTuple):
    joining: bool
    first: int  # the lowest rank of its member
    size: int  # of its member
    gives_up: bool


def _lacks_ranks(arrivals: Mapping[int, _Arrival]) -> bool:
    joining = [arrival for arrival in arrivals.values() if arrival.joining]
    present = collections.Counter(arrival.first for arrival in joining)
    return any(present[arrival.first] < arrival.size for arrival in joining)


class DiLoCoMembership(Membership):
    """Members have different sizes, and each rank knows only the ranks of its own."""

    def __init__(
        self, group: Group, followers: Followers, wait: float, link: MemberLink | None
    ) -> None:
        super().__init__(group, followers, wait)
        self._link = link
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
            self._install_view(view)
            self.withdraw()

    def _install_view(self, view: View) -> View:
        self._newest = view.number
        return super()._enter(view)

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

    def _enter(self, view: View) -> View:
        """Installs further views until each joining member is complete."""
        joining = self.rank in view.fresh
        ranks = self._link.ranks if self._link else [self.rank]
        admitted: set[int] = set()
        following: View | None = view
        deadline = 0.0
        gives_up = False
        while True:
            if following:
                view = self._install_view(following)
                admitted.update(view.fresh)
                deadline = time.monotonic() + _ASSEMBLY
            table = self.group.gather(_Arrival(joining, ranks[0], len(ranks), gives_up))
            arrivals = table.everyone
            is_over = any(arrival.gives_up for arrival in table.validators.values())
            if is_over or not self.joined or not _lacks_ranks(arrivals):
                fresh = (rank for rank, arrival in arrivals.items() if arrival.joining)
                return view.replace(fresh=tuple(fresh))
            # A rank that was evicted again asks only after the rest of its member has left too.
            gives_up = time.monotonic() > deadline or not admitted <= arrivals.keys()
            time.sleep(POLL)
            try:
                following = self._next_view()
            except Evicted:
                if not joining:
                    raise
                self.withdraw()
                return view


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
