"""Carries out the decisions of csrc/fault/membership for one group."""

import contextlib
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NoReturn

from papilio import _native
from papilio._discovery.discovery import Discovery
from papilio._errors import Aborted, DeadlineExceeded, Evicted, QuorumLost
from papilio._group import bans, exchange, roles
from papilio._group.layout import Layout
from papilio._links import link_discovery
from papilio._membership import live
from papilio._membership.followers import Followers
from papilio._membership.watch import Watch
from papilio._runtime import _notes
from papilio._runtime._notes import Note
from papilio._runtime._status import EXIT_REFUSED

POLL = 0.02  # seconds between an applicant's looks
_MEET = 20.0  # seconds in which a member must be met, if there is one


class Membership:
    """One training thread calls it. ``connect`` opens a connection to the discovery service."""

    def __init__(
        self,
        backend: Any,
        connect: Callable[[], Discovery],
        wait: float,
        followers: Followers,
        layout: Layout,
    ) -> None:
        self.backend = backend
        self.rank: int = backend.rank()
        self.discovery = connect()
        self.followers = followers
        self.layout = layout
        self.links = link_discovery.of(backend)
        absent = self.links.contacts.view["absent"] if self.links else []
        # The members as of the latest gather().
        self.members = [r for r in range(backend.size()) if r == self.rank or r not in absent]
        self.banned: set[int] = set()  # by any validator
        self._barred: frozenset[str] = frozenset()
        self.returned: list[int] = []  # the members that have missed steps
        self.was_member: bool = not backend._alone
        self.watch = Watch(
            backend, connect(), lambda: set(range(backend.size())) - set(self.members)
        )
        self._wait = wait
        meet = max(wait, _MEET) if self.links else _MEET  # links come back after an outage
        self._applicant = _native.load().Applicant(backend._settings, wait, meet)
        self._view = 0  # the newest one that this process has installed
        self.watch.start()

    @property
    def joined(self) -> bool:
        """A rank that another group has evicted got wrong results there, so it leaves the job."""
        if (
            self.followers.evicted
            and exchange.is_member(self.backend)
            and not self.backend._is_shut_down
        ):
            self.say(f"rank {self.rank} was evicted from another group and will rejoin")
            self.withdraw()
        return exchange.is_member(self.backend)

    def say(self, text: str) -> None:
        exchange.say(self.backend, text)

    def gather(self, row: Sequence[float] = (), stays: bool = True) -> exchange.Table:
        """Also agrees on ``members`` and ``banned``. The last validators cannot leave."""
        words = bans.as_words(self.backend)
        mine = [stays, *words, *row]
        table = exchange.gather(self.backend, mine) if self.joined else {self.rank: mine}
        trusted = table
        if miners := roles.miners(self.backend):
            trusted = roles.trusted(self.backend, table)
            self.expel(miners - table.keys())  # they would contribute without being checked
        self.banned = bans.from_words(theirs[1 : 1 + len(words)] for theirs in trusted.values())
        needed = () if any(theirs[0] for theirs in trusted.values()) else trusted
        self.members = [rank for rank, theirs in table.items() if theirs[0] or rank in needed]
        return {rank: theirs[1 + len(words) :] for rank, theirs in table.items()}

    def bar(self, ids: Iterable[str]) -> None:
        """Evicts the members with these identities, and keeps them out of later views.

        It replaces the earlier set. It is not a collective, but all members must pass the same.
        """
        self._barred = frozenset(ids)
        self.watch.is_barred = self._is_barred
        if self.links:
            self.links.is_barred = self._is_barred
        self._expel_barred()

    def _is_barred(self, rank: int, record: str | None = None) -> bool:
        return bool(self._barred) and roles.identity(self.backend, rank, record).id in self._barred

    def _expel_barred(self) -> None:
        self.expel(rank for rank in self.members if rank != self.rank and self._is_barred(rank))

    # As a member.

    def expel(self, ranks: Iterable[int]) -> None:
        """Evicts them at once; they may rejoin. On a miner, it does nothing."""
        for rank in ranks if self.joined else ():
            self.backend._expel(rank)

    def boundary(self) -> bool:
        """Call it between two steps. Returns True if a new view began, or raises Evicted."""
        if miners := roles.miners(self.backend):
            self.expel(miners.difference(self.members))  # they have said that they leave
        if view := self._next_view():
            self._install(view)
        return view is not None

    def _next_view(self) -> dict | None:
        what, view, ranks = self.backend._boundary()
        if what == "pass":
            return None
        if what != "install":
            raise _refusal(what, ranks, self.backend)
        try:  # before the wait for the new members, which learn from it that they are admitted
            self.discovery.publish_view(view)
        except RuntimeError as error:
            self.say(f"the store does not accept the new view: {str(error).splitlines()[0]}")
        return view

    def _enter(self, view: dict) -> dict:
        """Returns the view in which training continues."""
        with self.watch.view_lock:
            self.backend._install(view)
        return view

    def _install(self, view: dict) -> None:
        joining = self.rank in view["fresh"]
        if joining:
            _notes.tell(Note.MEMBER)
            live.discard(self.backend)
        mine = {} if joining else bans.current(self.backend)
        view = self._enter(view)
        self._view, self.returned = view["view"], view["returned"]
        table = self.gather([mine.get(rank, 0) for rank in range(self.backend.size())])
        terms = roles.trusted(self.backend, table).values()
        longest = {rank: int(max(column)) for rank, column in enumerate(zip(*terms, strict=True))}
        bans.restore(self.backend, longest if joining else mine)
        if self.joined:
            self.followers.install(view, self.members)
        self._expel_barred()  # the view may be older than the decision
        self.watch.wake()

    def publish_progress(self, epoch: int, finishing: bool = False) -> None:
        if self.joined and self.watch.reachable:
            with contextlib.suppress(RuntimeError):  # the watch reports a store that is gone
                self.discovery.publish_progress(epoch, finishing)

    def latecomers(self) -> list[int]:
        """The ranks outside the job whose processes still run."""
        if self.watch.reachable:
            with contextlib.suppress(RuntimeError):
                self.watch.read_heartbeats(self.discovery)
        awaited = self.watch.latecomers.awaited(time.monotonic(), self.members)
        return self.layout.complete(rank for rank in awaited if not self._is_barred(rank))

    def has_outlived_job(self) -> bool:
        if self.rank not in self.returned:
            return False
        ignored = roles.miners(self.backend) - {self.rank}
        states = {p["rank"]: p["state"] for p in self.backend._peers() if p["rank"] not in ignored}
        present = [r for r, state in states.items() if state in ("self", "live", "blacklisted")]
        left = self.layout.complete(r for r, state in states.items() if state == "left")
        return _native.load().has_outlived_job(present, self.returned, left)

    def close(self, well: bool) -> None:
        self.watch.stop()
        if well and self.joined:
            with contextlib.suppress(RuntimeError):  # without a store, no rank can ask either
                self.discovery.publish_finished(self.members)

    # Outside the view.

    def withdraw(self) -> None:
        self.followers.withdraw()
        if not self.backend._alone:
            with self.watch.view_lock:
                self.backend._withdraw()

    def on_evicted(self, step: int) -> None:
        self.say(f"rank {self.rank} was evicted and will rejoin with the other ranks' state")
        self.withdraw()
        if term := self._applicant.on_evicted(time.monotonic(), step):
            strikes = self.backend._settings.as_dict()["slow_strikes"]
            self._say_backoff(f"reached slow_strikes={strikes} evictions in 10 steps", term)

    def on_too_slow(self) -> None:
        self.withdraw()
        self._say_backoff("slows the job down", self._applicant.back_off(time.monotonic()))

    def _say_backoff(self, why: str, term: float) -> None:
        self.say(
            f"rank {self.rank} {why}; rejoining in {term:g} s (blacklist_seconds). Check "
            "the processors, the data loader and the link of its host"
        )

    def join(self) -> None:
        """Blocks until this rank is in a new view. It does not have the state yet."""
        began = time.monotonic()
        while True:
            self._exit_if_barred()
            view = self.discovery.admission()
            admitted = view is not None and view["view"] > self._view
            # This comes first, because a member publishes its end before it exits.
            reachable = meet_members(self.backend, self.discovery)
            finished = self.discovery.finished()
            if self.links and not reachable[1]:  # finished() may have found a newer view
                reachable = meet_members(self.backend, self.discovery)
            over = _native.load().job_is_over(finished, not reachable[1])
            _, finishing = self.discovery.progress()
            match self._applicant.look(time.monotonic(), admitted, finishing, over, *reachable):
                case "enter" if view is not None:
                    return self._install(view)
                case "ask":
                    self.discovery.ask()
                case "report":
                    waited = time.monotonic() - began
                    self.say(f"this rank has waited {waited:.0f} s to rejoin at the end of a step")
                case "job_over":
                    end(self.backend, "the others have finished the job")
                case "no_members":
                    who = "validator" if roles.is_miner(self.backend._record) else "member"
                    raise QuorumLost(
                        f"papilio: rank {self.rank} cannot rejoin, because no {who} of the group "
                        "is left to admit it; start the whole job again"
                    )
                case "timed_out":
                    raise DeadlineExceeded(
                        f"papilio: rank {self.rank} timed out after {self._wait:g} s of waiting to "
                        "rejoin; check that the other ranks are training with attach() or DiLoCo"
                    )
            time.sleep(POLL * max(1, reachable[1] / 4))  # a look takes time for each member

    def _exit_if_barred(self) -> None:
        if self._is_barred(self.rank) or (self.links and self.links.refused):
            print(
                f"papilio: rank {self.rank} cannot join the job: the validators have banned it, "
                "because its work failed their audits; contact the job's owner",
                file=sys.stderr,
            )
            raise SystemExit(EXIT_REFUSED)

    def current_epoch(self) -> int:
        """The epoch in which the members would admit this rank."""
        return self.discovery.progress()[0]


def meet_members(backend: Any, discovery: Discovery) -> tuple[int, int]:
    """Connects to the validators, so that they can see this process end.

    Returns how many are connected, and how many are connected or may still connect.
    """
    view = discovery.newest_view() or backend._membership() | {"absent": []}
    skipped = {backend.rank(), *view["absent"], *roles.miners_in(view)}
    return backend._meet([r for i, r in enumerate(view["records"]) if i not in skipped])


def end(backend: Any, why: str) -> NoReturn:
    """Ends this process. Scripts save the final model on rank 0, so there it is an error."""
    if backend.rank() == 0:
        error = Evicted(
            f"papilio: {why}, so rank 0 cannot finish its loop, and the code after it has "
            "not run on it. Save on papilio.leader(), or loop to the end of job.steps() or "
            "job.epochs() without `break`, which waits for running ranks"
        )
        error.ranks, error.reason = (0,), "left"
        raise error
    exchange.say(backend, f"{why}; this rank returned too late and exits with status 0")
    raise SystemExit(0)


def _refusal(what: str, ranks: list, backend) -> Exception:
    rank = backend.rank()
    if what == "expelled":
        error = Evicted(f"papilio: rank {rank} was evicted by ranks {ranks}")
        error.ranks, error.reason = tuple(ranks), "slow"
    elif what == "undecided":
        error = QuorumLost(
            f"papilio: rank {rank} could not agree with a majority on the membership: no response "
            f"from ranks {ranks}; restart this rank or the whole job"
        )
        error.ranks, error.reason = tuple(ranks), "unreachable"
    else:
        error = Aborted(f"papilio: the group of rank {rank} was shut down during a view change")
    return error
