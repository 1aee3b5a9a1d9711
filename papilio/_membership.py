"""Membership that changes between training steps: who asks to come in, and what a new view means.

The store is the address book of those that want to join, nothing else: members go on without it.
Keys, below the group's place: ``joins`` (a counter), ``join/N`` (who asked), ``view`` (the newest
view), ``admit/RANK/RECORD`` (the view that lets that process in), ``over/RANK`` (that member has
ended well). All but the counter are signed; the counter only says which requests to read.
"""

import contextlib
import sys
import threading
import time
from datetime import timedelta
from typing import NoReturn

from papilio import _bans, _signed
from papilio._errors import Aborted, DeadlineExceeded, Evicted, QuorumLost
from papilio._groups import _backend
from papilio._options import log_level

_LOOK = 0.2  # seconds between looks at the store …
_LOOK_MISSING = 0.01  # … while a rank is missing, which may come back; more in a large group:
_LOOKS = 1000  # a second, of all ranks together
_RETRY = 5.0  # seconds after one that failed
_SAY = 10.0  # seconds between words about a wait
_MEET = 20.0  # seconds in which a member must be met, if there is one
_STORE_TIMEOUT = timedelta(seconds=10)


def newest_view(backend, store, place: str) -> dict | None:
    """As the members left it at the store; None in the first view, which has all ranks."""
    return _signed.read(backend, store, f"{place}/view")


def _admission(place: str, rank: int, record: str) -> str:
    return f"{place}/admit/{rank}/{record}"


def leader(group=None) -> int:
    """The lowest rank of the group that lives: who saves, prints, or tells the others.

    All members say the same at the end of a step, once the dead are known: those that a view leaves
    out (``papilio.attach``), and those whose end this process has seen, which takes milliseconds.
    Until then some name the dead rank. A rank that is waited for stays what it is; one without
    which the others went on names itself until its step ends, where it takes over their state. A
    restarted rank that trains alone is not a member yet, and names one.
    """
    backend = _backend(group)
    view = backend._membership()
    ranks = set(range(backend.size()))
    if backend._alone:
        ranks.discard(backend.rank())
        view = newest_view(backend, backend._store, view["place"]) or {"absent": []}
    else:
        gone = ("dead", "left", "suspect")
        ranks -= {peer["rank"] for peer in backend._peers() if peer["state"] in gone}
    return min(ranks - set(view["absent"]), default=backend.rank())


def own_connection(store):
    """A store client for this thread: a call of another one must not block it, nor be blocked."""
    clone = getattr(store, "clone", None)
    own = clone() if clone is not None else store
    own.set_timeout(_STORE_TIMEOUT)
    return own


class _Watch(threading.Thread):
    """Tells the group who asks to join."""

    def __init__(self, membership):
        super().__init__(name="papilio-joins", daemon=True)
        self._membership = membership
        self._place = membership.backend._membership()["place"]
        self._store = own_connection(membership.backend._store)
        self._seen = 0
        self._asked: dict = {}  # rank -> record, until it is let in
        self._end = threading.Event()
        self._news = threading.Event()  # a new view, which knows of no request; or the end
        self._complained = False

    def run(self) -> None:
        pause = _LOOK
        while True:
            if anew := self._news.wait(pause):
                self._news.clear()
            if self._end.is_set() or self._membership.backend._is_shut_down:
                break
            pause = self._pause() if self._look(anew) else _RETRY
        self._store = None  # closes the connection

    def _pause(self) -> float:
        if not self._membership.backend._membership()["absent"]:
            return _LOOK
        return max(_LOOK_MISSING, self._membership.backend.size() / _LOOKS)

    def _look(self, anew: bool) -> bool:
        try:
            count = self._store.add(f"{self._place}/joins", 0)
            numbers = range(self._seen + 1, count + 1)
            for number in numbers:
                self._read(number)
            if numbers or anew:
                self._tell()
            return True
        except (RuntimeError, ValueError) as error:  # the store's errors are RuntimeErrors
            over = self._end.is_set() or self._membership.backend._is_shut_down
            if not self._complained and not over:
                self._membership.say(
                    f"the store does not answer ({str(error).splitlines()[0]}); training goes on, "
                    "but a rank that is restarted cannot come back"
                )
                self._complained = True
            return False

    def _read(self, number: int) -> None:
        self._seen = number
        key = f"{self._place}/join/{number}"
        until = time.monotonic() + _LOOK
        while not self._store.check([key]):  # it took its number a moment ago …
            if time.monotonic() >= until:
                return  # … or died right then, and nothing will come
            self._end.wait(_LOOK_MISSING)
        try:
            if asked := _signed.read(self._membership.backend, self._store, key):
                self._asked[asked["rank"]] = asked["record"]
        except _signed.Forged as error:
            self._membership.say(str(error).removeprefix("papilio: "))

    def _tell(self) -> None:
        """A request counts once: who is left behind a second time may not be ready to come back."""
        for rank, record in list(self._asked.items()):
            admission = _admission(self._place, rank, record)
            if _signed.is_authentic(self._membership.backend, self._store, admission):
                del self._asked[rank]
            elif 0 <= rank < self._membership.backend.size():
                self._membership.backend._want(rank, record)

    def view_changed(self) -> None:
        self._news.set()

    def stop(self) -> None:
        self._end.set()
        self._news.set()
        self.join(2.0)


class Membership:
    """What one group of this process knows of its views. One training thread calls it."""

    def __init__(self, backend, on_install):
        """``on_install(joining, bans)`` brings the replicas together in a new view; ``joining``
        says whether this rank is new in it, and ``bans`` are those it had in the view before."""
        self.backend = backend
        self.store = own_connection(backend._store)  # also when the group has ended
        self._place = backend._membership()["place"]
        self._on_install = on_install
        self.returned: set[int] = set()  # ranks that have come back, and so have missed steps
        self._watch: _Watch | None = None
        if not backend._alone:
            self._start_watch()

    def _start_watch(self) -> None:
        self._watch = _Watch(self)
        self._watch.start()

    def say(self, text: str) -> None:
        if log_level() in ("error", "off"):
            return
        backend = self.backend
        where = f"papilio[rank {backend.rank()}/{backend.size()} {backend._group_name}]"
        print(f"{where} {text}", file=sys.stderr, flush=True)

    def stop(self) -> None:
        if self._watch is not None:
            self._watch.stop()
            self._watch = None

    def end(self, why: str) -> NoReturn:
        """The job is over, and this process with it: nobody is to restart it."""
        self.say(f"{why}; this rank, which came back later, ends too")
        raise SystemExit(0)

    def _is_over(self) -> bool:
        """Have all that the newest view has ended well?"""
        backend, store = self.backend, self.store
        view = newest_view(backend, store, self._place) or {"absent": [backend.rank()]}
        members = set(range(backend.size())) - set(view["absent"])
        return all(_signed.is_authentic(backend, store, self._over(rank)) for rank in members)

    def _over(self, rank: int) -> str:
        return f"{self._place}/over/{rank}"

    def finish(self) -> None:
        """The script of this rank has ended well."""
        self.stop()
        with contextlib.suppress(RuntimeError):  # a store that is gone has no questions either
            _signed.write(self.backend, self.store, self._over(self.backend.rank()), True)

    def boundary(self) -> bool:
        """Between two steps of a member; True when a new view began here."""
        what, view, ranks = self.backend._boundary()
        if what == "pass":
            return False
        if what == "install":
            self._install(view)
            return True
        raise _refusal(what, ranks, self.backend)

    def _install(self, view: dict) -> None:
        # Before the wait for the new member, which learns from here that it is let in.
        self.returned |= set(view["fresh"])
        self._publish(view | {"returned": sorted(self.returned)})
        bans = _bans.current(self.backend)
        self.backend._install(view)
        self._on_install(False, bans)
        if self._watch is not None:
            self._watch.view_changed()

    def _publish(self, view: dict) -> None:
        place = view["place"]
        try:
            store = self.backend._store
            _signed.write(self.backend, store, f"{place}/view", view)
            for rank in view["fresh"]:
                key = _admission(place, rank, view["records"][rank])
                _signed.write(self.backend, store, key, view)
        except RuntimeError as error:
            self.say(f"the store does not take the new view: {str(error).splitlines()[0]}")

    def stay_away(self, seconds: float) -> None:
        """Others do not wait for it meanwhile; ends early when the job does."""
        end = time.monotonic() + seconds
        while (left := end - time.monotonic()) > 0 and not self._is_over():
            time.sleep(min(left, _LOOK))

    def join(self, wait: float) -> int:
        """Asks to be let in, and blocks until it is; the step that the group has reached."""
        backend, store, place = self.backend, self.store, self._place
        rank, record = backend.rank(), backend._record
        admit = _admission(place, rank, record)
        store.delete_key(admit)  # of an earlier time, when this process comes back once more
        number = store.add(f"{place}/joins", 1)
        _signed.write(backend, store, f"{place}/join/{number}", {"rank": rank, "record": record})
        begin = said = met = time.monotonic()
        while (view := _signed.read(backend, store, admit)) is None:
            if self._is_over():
                self.end("the others have finished the job")
            connected, possible = self._members_left(store, place, rank)
            now = time.monotonic()
            met = now if connected else met
            if not possible or now - met > _MEET:
                raise QuorumLost(
                    f"papilio: rank {rank} was restarted, but no member of the group is left to "
                    "let it in; start the whole job again"
                )
            if now - begin > wait:
                raise DeadlineExceeded(
                    f"papilio: rank {rank} timed out after {wait:g} s of waiting to be let in; do "
                    "the others call papilio.attach(), and train?"
                )
            if now - said > _SAY:
                said = now
                self.say(f"waits {now - begin:.0f} s to be let in at the end of a step")
            time.sleep(_LOOK / 10)
        self.returned = set(view.pop("returned"))
        backend._install(view)
        self._on_install(True, {})
        self._start_watch()
        return view["step"]

    def _members_left(self, store, place: str, rank: int) -> tuple:
        """Connects to the present members, so that they can see this process end.

        Returns how many are connected, and how many are that or may still be.
        """
        view = self.backend._membership()
        view = newest_view(self.backend, store, place) or view
        records = [
            record
            for other, record in enumerate(view["records"])
            if other != rank and other not in view["absent"]
        ]
        if view["view"] == 0:  # no view but the first one so far, which had all ranks
            records = [r for other, r in enumerate(view["records"]) if other != rank]
        return self.backend._meet(records)


def _refusal(what: str, ranks: list, backend) -> Exception:
    rank = backend.rank()
    if what == "expelled":
        error = Evicted(f"papilio: the others (ranks {ranks}) went on without rank {rank}")
        error.ranks, error.reason = tuple(ranks), "slow"
    elif what == "undecided":
        error = QuorumLost(
            f"papilio: rank {rank} could not agree with a majority on who is in the group: no word "
            f"from ranks {ranks}; end and be restarted, or start the job again"
        )
        error.ranks, error.reason = tuple(ranks), "unreachable"
    else:
        error = Aborted(f"papilio: the group of rank {rank} was ended during a change of members")
    return error
