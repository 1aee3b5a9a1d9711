"""The thread that talks to the discovery service, so that a training step never waits for it."""

import contextlib
import threading
import time
from collections.abc import Callable

from papilio import _native
from papilio._backend.group.group import Group
from papilio._backend.group.view import is_miner
from papilio._membership.admissions import Admissions
from papilio._membership.discovery.discovery import Discovery
from papilio._membership.store import keeper
from papilio._membership.store.client import Unreachable

_LOOK = 0.2  # seconds between looks
_LOOK_MISSING = 0.01  # the same while a rank is missing
_LOOKS = 400  # per second at most, of all ranks together
_RETRY = 5.0  # seconds after a failure that torch logs


class Watch(threading.Thread):
    """Passes join requests to the view change, sends and reads heartbeats, and writes backups."""

    def __init__(
        self, group: Group, discovery: Discovery, absent: Callable[[], set[int]], wait: float
    ) -> None:
        super().__init__(name="papilio-joins", daemon=True)
        self.admissions = Admissions(group, wait)
        self.admits = False
        self.admits_miners = True
        self.is_barred: Callable[[int, str], bool] = lambda rank, record: False
        self.on_look: Callable[[], None] = lambda: None  # this thread calls it regularly
        self.reachable = True
        self.backups: list[bytes] = []  # the training thread leaves the newest one here
        self.latecomers = _native.load().Latecomers(group.settings)
        self.view_lock = threading.Lock()  # held while the backend changes its view
        self._group = group
        self._discovery = discovery
        self._absent = absent
        self._backup_lock = threading.Lock()
        self._told: tuple = ()
        self._next_beat = 0.0
        self._ended = False
        self._wake = threading.Event()
        keeper.on_attach(group)

    def run(self) -> None:
        while not self._is_over():
            try:
                self._look()
                self.reachable = True
                pause = max(_LOOK_MISSING, self._group.size / _LOOKS) if self._absent() else _LOOK
            except (RuntimeError, ValueError) as error:  # the store's errors are RuntimeErrors
                if self.reachable and not self._is_over():
                    self._group.say(
                        f"the store does not answer ({str(error).splitlines()[0]}); training goes "
                        "on, but a rank that is restarted cannot come back until the store does",
                    )
                self.reachable, pause = False, _LOOK if isinstance(error, Unreachable) else _RETRY
            if self._wake.wait(pause):
                self._wake.clear()
        del self._discovery  # closes the connection

    def _is_over(self) -> bool:
        return self._ended or self._group.is_shut_down

    def _look(self) -> None:
        self.on_look()
        self._write_backup()
        if time.monotonic() >= self._next_beat:
            self._next_beat = time.monotonic() + _LOOK / 2
            self._discovery.beat()
            self.read_heartbeats(self._discovery)
        generation, requests = self._group.generation, self._discovery.requests()
        requests = {r: one for r, one in requests.items() if not self.is_barred(r, one)}
        if not self.admits_miners:
            requests = {rank: one for rank, one in requests.items() if not is_miner(one)}
        if requests and self._group.is_member:
            self.admissions.report_work(self._discovery)
        with self.view_lock:
            if self.admits and generation == self._group.generation and self._group.is_member:
                running = self.latecomers.awaited(time.monotonic(), [])
                parties = self.admissions.due(self._discovery, requests, self._absent(), running)
                if self._told != (generation, parties):
                    self._told = (generation, parties)
                    self._group.propose(parties)

    def _write_backup(self) -> None:
        with self._backup_lock:
            if self.backups:
                self._discovery.back_up(self.backups.pop())

    def write_backup(self) -> None:
        """Returns when the newest backup is stored, unless the store is away."""
        if self.reachable:
            with contextlib.suppress(RuntimeError):
                self._write_backup()

    def read_heartbeats(self, discovery: Discovery) -> None:
        for rank in self._absent():
            self.latecomers.on_heartbeat(time.monotonic(), rank, discovery.beats_of(rank))

    def wake(self) -> None:
        self._wake.set()

    def stop(self) -> None:
        self._ended = True
        self.wake()
        self.join(2.0)
