"""Carries out the decisions of csrc/fault/membership for one group."""

import contextlib
import shlex
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple, NoReturn

from papilio import _native
from papilio._backend.group import bans, roles
from papilio._backend.group.group import Group
from papilio._backend.group.layout import Layout
from papilio._backend.group.table import Row, Table
from papilio._backend.group.view import View, is_miner
from papilio._backend.runtime import _notes
from papilio._backend.runtime._notes import Note
from papilio._backend.runtime._status import EXIT_REFUSED
from papilio._errors import Aborted, DeadlineExceeded, Evicted, QuorumLost
from papilio._log import logger
from papilio._membership.discovery.discovery import Discovery, connect
from papilio._membership.followers import Followers
from papilio._membership.links.link_discovery import LinkDiscovery
from papilio._membership.watch import Watch

POLL = 0.02  # seconds between an applicant's looks
_MEET = 20.0  # seconds in which a member must be met, if there is one
_MEET_PATIENCES = 4  # that limit is at least this multiple of `patience`


class _Presence(NamedTuple):
    stays: bool
    bans: list[float]
    row: Any


class Membership:
    """One training thread calls it."""

    def __init__(
        self, group: Group, followers: Followers, wait: float, layout: Layout | None = None
    ) -> None:
        self.group = group
        self.rank = group.rank
        self.discovery = connect(group)
        self.followers = followers
        self.layout = layout or Layout([[rank] for rank in range(group.size)])
        self.party = [self.rank]  # the ranks that a view must admit together with this one
        self.links = group.find(LinkDiscovery)
        self.is_first = group.find(Membership) is None  # of this group in this process
        self.patient_limit = followers.busy_limit  # the busy limit between two steps
        self._applied_limit: tuple = ()
        absent = self.links.contacts.view.absent if self.links else ()
        # The members as of the latest gather().
        self.members = [r for r in range(group.size) if r == self.rank or r not in absent]
        self.banned: set[int] = set()  # by any validator
        self._barred: dict[str, str] = {}  # the reasons, by the members' ids
        self.awaits_pardon: Callable[[str], bool] = lambda member: False  # any thread calls it
        self.on_leading: Callable[[], None] = lambda: None  # leader() has named this rank
        self.on_admitted: Callable[[], None] = lambda: None  # this rank has got the job's state
        self.named_leader = 0  # by leader(); it can change before the members do
        self.returned: list[int] = []  # the members that have missed steps
        self.was_member: bool = not group.is_alone
        self.watch = Watch(
            group, connect(group), lambda: set(range(group.size)) - set(self.members), wait
        )
        self._wait = wait
        meet = max(_MEET, _MEET_PATIENCES * group.option("patience"))
        meet = max(wait, meet) if self.links else meet  # links come back after an outage
        self._applicant = _native.load().Applicant(group.settings, wait, meet)
        self._view = 0  # the newest one that this process has installed
        # A job of one replica may shard its model over this group.
        group.train_alone(replicas=not self.layout.is_one_replica)
        group.keep(Membership, self)
        _notes.tell_once(Note.ONE_REPLICA if self.layout.is_one_replica else Note.RECOVERS)
        self.watch.start()

    @property
    def joined(self) -> bool:
        self._follow_evictions()
        return self.group.is_member

    def _follow_evictions(self) -> None:
        """A rank that another group has evicted got wrong results there, so it leaves the job."""
        if self.followers.evicted and self.group.is_member and not self.group.is_shut_down:
            self.say(f"rank {self.rank} was evicted from another group and will rejoin")
            self.withdraw()

    def say(self, text: str) -> None:
        self.group.say(text)

    def gather(self, row: Row, stays: bool = True) -> Table[Row]:
        """Also agrees on ``members`` and ``banned``. The last validators cannot leave."""
        self._follow_evictions()
        table = self.group.gather(_Presence(stays, bans.as_words(self.group), row))
        everyone, validators = table.everyone, table.validators
        if lost := table.miners - everyone.keys():
            self.expel(lost)  # they would contribute without being checked
        if len(table.miners) > 1:
            roles.introduce_miners(self.group, min(validators))
        self.banned = bans.from_words(one.bans for one in validators.values())
        needed = () if any(one.stays for one in validators.values()) else validators
        self.members = [rank for rank, one in everyone.items() if one.stays or rank in needed]
        return table.map(lambda one: one.row)

    def assemble(self, stays: bool = True) -> None:
        """A gather without a row."""
        self.gather(None, stays)

    def limit_waits(self, seconds: float) -> None:
        """Sets how long the collectives wait for a member that is busy."""
        wanted = (self.group.generation, seconds)
        if wanted != self._applied_limit and not self.group.is_shut_down:
            self._applied_limit = wanted
            self.group.set_busy_limit(seconds)

    def be_patient(self) -> None:
        self.limit_waits(self.patient_limit)

    def bar(self, reasons: Mapping[str, str]) -> None:
        """Evicts the members whose ids are the keys, and keeps them out of later views.

        It replaces the earlier set. It is not a collective, but all members must pass the same.
        """
        self._barred = dict(reasons)
        self.watch.is_barred = self._is_barred
        if self.links:
            self.links.why_barred = self._why_barred
        self._expel_barred()

    def _is_barred(self, rank: int, record: str | None = None) -> bool:
        return bool(self._barred) and roles.identity(self.group, rank, record).id in self._barred

    def _why_barred(self, rank: int, record: str) -> str | None:
        if not (barred := self._barred):
            return None
        member = roles.identity(self.group, rank, record).id
        return "" if member in barred and self.awaits_pardon(member) else barred.get(member)

    def _expel_barred(self) -> None:
        self.expel(rank for rank in self.members if rank != self.rank and self._is_barred(rank))

    # As a member.

    def expel(self, ranks: Iterable[int]) -> None:
        """Evicts them at once; they may rejoin. On a miner, it does nothing."""
        for rank in ranks if self.joined else ():
            self.group.expel(rank)

    def boundary(self) -> bool:
        """Call it between two steps. Returns True if a new view began, or raises Evicted."""
        self.watch.admissions.last_boundary = time.monotonic()
        if miners := self.group.miners():
            self.expel(miners.difference(self.members))  # they have said that they leave
        if view := self._next_view():
            self._install(view)
        return view is not None

    def _next_view(self) -> View | None:
        what, view, ranks = self.group.boundary()
        if what == "pass":
            return None
        if view is None:
            raise _refusal(what, ranks, self.group)
        try:  # before the wait for the new members, which learn from it that they are admitted
            self.discovery.publish_view(view)
        except RuntimeError as error:
            self.say(f"the store does not accept the new view: {str(error).splitlines()[0]}")
        return view

    def _enter(self, view: View) -> None:
        with self.watch.view_lock:
            self.group.install(view)

    def _install(self, view: View) -> None:
        joining = self.rank in view.fresh
        if joining:
            _notes.tell(Note.MEMBER)
            self.followers.live.discard()
        mine = {} if joining else bans.current(self.group)
        self._enter(view)
        self._view, self.returned = view.number, list(view.returned)
        banning = any(self.gather(bool(mine)).validators.values())
        longest = bans.longest(self.group, mine) if banning else {}
        bans.restore(self.group, longest if joining else mine)
        if self.joined:
            self.followers.install(view, self.members)
        self._expel_barred()  # the view may be older than the decision
        self.watch.wake()

    def publish_progress(self, epoch: int, finishing: bool = False) -> None:
        self.watch.admissions.is_finishing = finishing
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
        ignored = self.group.miners() - {self.rank}
        states = {p.rank: p.state for p in self.group.peers() if p.rank not in ignored}
        present = [r for r, state in states.items() if state in ("self", "live", "blacklisted")]
        left = self.layout.complete(r for r, state in states.items() if state == "left")
        return _native.load().has_outlived_job(present, self.returned, left)

    def on_finished(self) -> None:
        """All members have ended their loop."""

    def close(self, well: bool) -> None:
        self.watch.stop()
        # The group keeps this object, and these callbacks would keep the model in memory.
        self.on_leading = self.on_admitted = self.watch.on_look = lambda: None
        if well and self.joined:
            with contextlib.suppress(RuntimeError):  # without a store, no rank can ask either
                self.discovery.publish_finished(self.members)

    # Outside the view.

    def withdraw(self) -> None:
        self.followers.withdraw()
        if not self.group.is_alone:
            with self.watch.view_lock:
                self.group.withdraw()

    def on_evicted(self, step: int) -> None:
        self.say(f"rank {self.rank} was evicted and will rejoin with the other ranks' state")
        self.withdraw()
        if term := self._applicant.on_evicted(time.monotonic(), step):
            strikes = self.group.option("slow_strikes")
            self._say_backoff(f"reached slow_strikes={strikes} evictions in 10 steps", term)

    def on_too_slow(self) -> None:
        self.withdraw()
        self._say_backoff("slows the job down", self._applicant.back_off(time.monotonic()))

    def _say_backoff(self, why: str, term: float) -> None:
        self.say(
            f"rank {self.rank} {why}; rejoining in {term:g} s (blacklist_seconds). Check "
            "the processors, the data loader and the link of its host"
        )

    def join(self, is_awaited: Callable[[], bool] = lambda: True) -> bool:
        """Blocks until this rank is in a new view, or returns False once it is not awaited any
        more. It does not have the state yet."""
        began = time.monotonic()
        advances = 0
        while True:
            self._exit_if_barred()
            view = self.discovery.admission()
            admitted = view is not None and view.number > self._view
            if not (admitted or is_awaited()):
                return False
            # This comes first, because a member publishes its end before it exits.
            reachable = meet_members(self.group, self.discovery)
            finished = self.discovery.finished()
            if self.links and not reachable[1]:  # finished() may have found a newer view
                reachable = meet_members(self.group, self.discovery)
            deserted = not reachable[1] or bool(
                finished and self.links and self.links.has_only_outsiders()
            )
            over = _native.load().job_is_over(finished, deserted)
            _, finishing = self.discovery.progress()
            earlier = advances
            advances = self.discovery.advances()
            seen = (admitted, finishing, over, *reachable, advances != earlier)
            match self._applicant.look(time.monotonic(), *seen):
                case "enter" if view is not None:
                    self._install(view)
                    return True
                case "ask":
                    self.discovery.ask(self.party)
                case "report":
                    waited = time.monotonic() - began
                    self.say(f"this rank has waited {waited:.0f} s to rejoin at the end of a step")
                case "job_over":
                    end(self.group, "the others have finished the job")
                case "no_members":
                    who = "validator" if is_miner(self.group.record) else "member"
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
        why = self.links.refusal if self.links else ""
        if self._is_barred(self.rank):
            why = self._barred[roles.identity(self.group, self.rank).id]
        if why:
            self.exit_as_barred(why)

    def exit_as_barred(self, why: str) -> NoReturn:
        if own := self.group.credentials:
            command = f"papilio pardon {shlex.quote(own.name or str(own.serial))}"
        else:
            command = f"papilio pardon --rank {self.rank} --ledger FILE"
        logger.error(
            f"papilio: rank {self.rank} cannot join the job: the validators have convicted it, "
            f"because it {why}. The job's owner can lift the conviction with `{command}`"
        )
        raise SystemExit(EXIT_REFUSED)

    def current_epoch(self) -> int:
        """The epoch in which the members would admit this rank."""
        return self.discovery.progress()[0]


def meet_members(group: Group, discovery: Discovery) -> tuple[int, int]:
    """Connects to the validators, so that they can see this process end.

    Returns how many are connected, and how many are connected or may still connect.
    """
    view = discovery.newest_view() or group.view().replace(absent=())
    skipped = {group.rank, *view.absent, *view.miners}
    return group.meet([r for i, r in enumerate(view.records) if i not in skipped])


def end(group: Group, why: str) -> NoReturn:
    """Ends this process. Scripts save the final model on rank 0, so there it is an error."""
    if group.rank == 0:
        error = Evicted(
            f"papilio: {why}, so rank 0 cannot finish its loop, and the code after it has "
            "not run on it. Nothing is lost if that code saves on papilio.leader(). The others "
            "wait for a running rank only at the end of job.steps() or job.epochs(), not at `break`"
        )
        error.ranks, error.reason = (0,), "left"
        raise error
    group.say(f"{why}; this rank returned too late and exits with status 0")
    raise SystemExit(0)


def _refusal(what: str, ranks: list[int], group: Group) -> Exception:
    rank = group.rank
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
