"""Keeps the status page up to date, on a thread of its own, so that no round waits for a disk."""

import collections
import pathlib
import statistics
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from papilio._diloco.records import Round
from papilio._ledger.chain import Chain
from papilio._ledger.file import LedgerFile
from papilio._ledger.tally import Score
from papilio._membership.invitations import files
from papilio._membership.invitations.invitation import job_id
from papilio._miners.status import page, snapshot, standings
from papilio._miners.status.snapshot import COUNTED, Event, Point, Progress, Snapshot
from papilio._miners.status.standings import Holder

_MOST_LOSSES = 256  # of one round
_LARGEST_LOSS = 1e30
_MOST_WAITING = 16  # observations
_EXIT = 5.0  # seconds


class Observation(NamedTuple):
    round: Round
    holders: Mapping[int, Holder]  # by rank
    samples: int
    scores: Sequence[Score]
    ledger_lines: int
    ledger_hash: str
    progress: Progress = Progress()
    chain: Chain | None = None  # it only grows, so another thread may read it


def _require_own(folder: pathlib.Path) -> None:
    """The folder may be that of a web site."""
    heads = tuple(b'{"format": %d, "job": "' % version for version in snapshot.READABLE)
    for name, starts in ((page.FILE, (page.MARK.encode(),)), (snapshot.FILE, heads)):
        if (path := folder / name).exists() and not path.read_bytes().startswith(starts):
            raise FileExistsError(f"{path} is not a file of Papilio's status page")


class Publisher:
    def __init__(
        self,
        folder: pathlib.Path,
        owner: bytes,
        name: str,
        say: Callable[[str], None],
        code: str | None = None,
        places: int | None = None,
    ) -> None:
        """``name`` is this validator's. Raises OSError if the folder cannot be used."""
        self.losses: collections.deque[Any] = collections.deque(maxlen=_MOST_LOSSES)
        self._folder, self._name, self._say = folder, name, say
        earlier = snapshot.read(folder, owner) or Snapshot(job_id(owner))
        self._now = earlier._replace(code=code, places=places, running=True, time=time.time())
        self._chain: Chain | None = None
        self._ledger = LedgerFile(folder / page.LEDGER, say)
        self._round: Round | None = None
        self._waiting: collections.deque[tuple[Observation, float, list]]
        self._waiting = collections.deque(maxlen=_MOST_WAITING)
        self._wake, self._closed = threading.Event(), False
        self._finished = False
        _require_own(folder)
        self._write()
        self._thread = threading.Thread(target=self._run, name="papilio-status", daemon=True)
        self._thread.start()

    def publish(self, seen: Observation) -> None:
        """A round may come again with newer scores."""
        count, self._round = len(self.losses) * (seen.round is not self._round), seen.round
        losses = [self.losses.popleft() for _ in range(count)]
        self._waiting.append((seen, round(time.time(), 3), losses))
        self._wake.set()

    def close(self, finished: bool = False) -> None:
        """``finished`` says that the script has ended well after its loop."""
        self._finished = finished
        self._closed = True
        self._wake.set()
        self._thread.join(_EXIT)

    def _run(self) -> None:
        latest, fails = None, False
        while self._now.running:
            self._wake.wait()
            self._wake.clear()
            self._now = self._now._replace(running=not self._closed)
            while self._waiting:
                seen, when, losses = self._waiting.popleft()
                self._advance(seen, when, is_first=latest is None)
                if seen.round is not latest:
                    self._add_point(losses)
                latest = seen.round
                self._chain = seen.chain
            if self._finished:
                self._now = self._now._replace(finished=True)
            try:
                self._write()
                fails = False
            except OSError as error:
                if not fails:
                    self._say(f"cannot write the status page ({error}); training continues")
                fails = True

    def _advance(self, seen: Observation, when: float, is_first: bool) -> None:
        before, events = self._now, list(self._now.events)
        if is_first:
            kind = "restarted" if before.history else "started"
            events.append(Event(when, seen.round.number, kind, self._name))
        after = before._replace(
            time=when,
            round=seen.round.number,
            samples=seen.samples,
            ledger_lines=seen.ledger_lines,
            ledger_hash=seen.ledger_hash,
            progress=seen.progress,
            noise_share=seen.round.noise_share,
            # A finished job may start again only to serve its model.
            finished=before.finished and seen.samples == before.samples,
            members=standings.members_of(before, seen.round, seen.holders, seen.scores),
        )
        events += standings.changes(before, after)
        self._now = after._replace(events=standings.recent(events))

    def _add_point(self, losses: list) -> None:
        now, finite = self._now, [one for one in map(float, losses) if abs(one) < _LARGEST_LOSS]
        present = sum(one.is_present for one in now.members)
        counted = sum(one.state == COUNTED for one in now.members)
        loss = statistics.median(finite) if finite else None
        point = Point(now.time, now.round, loss, present, counted)
        self._now = now._replace(history=standings.extended(now.history, point))

    def _write(self) -> None:
        self._folder.mkdir(parents=True, exist_ok=True)
        files.replace(self._folder / page.FILE, page.render(self._now), mode=0o644)
        files.replace(self._folder / snapshot.FILE, self._now.encode(), mode=0o644)
        if self._chain:
            self._ledger.save(self._chain)
            (self._folder / page.LEDGER).chmod(0o644)
