"""Runs a miner's client on a thread of its own, and lets the other threads wait for it."""

import asyncio
import concurrent.futures
import contextlib
import os
import threading
import time
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from papilio import _environment
from papilio._membership.invitations import invitation
from papilio._membership.invitations.folder import JobFolder
from papilio._miners.client.client import Client
from papilio._miners.rules.messages import FIRST_KEY, IN_USE, Report

_LOOK = 0.05  # seconds, like the next two
_REPORTS = (10.0, 60.0)  # until the first line in the log, and between the others
_EXIT = 2.0
_Result = TypeVar("_Result")


class Link:
    def __init__(self, rank: int, seed: bytes, say: Callable[[str], None]) -> None:
        self.invitation = invited = invitation.read(_environment.path("PAPILIO_INVITATION") or "")
        local = int(os.environ.get("LOCAL_RANK") or 0)
        self.key = rank if invited.ranks else FIRST_KEY * invited.serial + local
        self.on_change: Callable[[], None] = lambda: None
        self._say, self._folder = say, JobFolder(invited.owner)
        known = (_environment.text("PAPILIO_PEERS") or "").split()
        self._remembered: dict[int, list[str]] = {}
        with contextlib.suppress(OSError, ValueError):
            self._remembered = self._folder.recall()[0]
        self._changed = threading.Event()
        self._loop = asyncio.new_event_loop()
        self.client = Client(invited, seed, self.key, known, self._on_change)
        self.client.addresses |= {rank: some for rank, some in self._remembered.items() if some}
        self._connected = self._report_at = time.monotonic()
        self._awaited = ""
        self._task = self._loop.create_task(self.client.serve())
        self._thread = threading.Thread(target=self._run, name="papilio-miner", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        with contextlib.suppress(asyncio.CancelledError):
            self._loop.run_until_complete(self._task)
        for task in asyncio.all_tasks(self._loop):
            task.cancel()
        self._loop.run_until_complete(asyncio.sleep(_LOOK))  # sends the last messages

    def _on_change(self) -> None:
        self._changed.set()
        self.on_change()

    def close(self) -> None:
        if self._thread.is_alive():
            self.soon(self.client.tell, "goodbye")
            self.soon(self._task.cancel)
            self._thread.join(_EXIT)

    def soon(self, function: Callable, *arguments: Any) -> None:
        self._loop.call_soon_threadsafe(function, *arguments)

    def submit(self, work: Coroutine[Any, Any, _Result]) -> concurrent.futures.Future[_Result]:
        future = asyncio.run_coroutine_threadsafe(work, self._loop)
        future.add_done_callback(lambda _: self._on_change())
        return future

    def begin_stage(self, report: Report) -> None:
        """Afterwards, the client has no lease of an earlier stage."""

        async def begin() -> None:
            self.client.end_upload()
            self.client.report(report)

        self.submit(begin()).result()

    def begin_anew(self) -> None:
        self.soon(self.client.begin_anew)
        self.begin_stage(Report())

    def pause(self) -> None:
        """Until something has changed, but not for long."""
        self._changed.wait(_LOOK)
        self._changed.clear()

    def seconds_alone(self, awaited: str = "the job to begin") -> float:
        """For how long no validator has been connected. It logs any long wait from time to time."""
        now = time.monotonic()
        if is_connected := bool(self.client.home):
            self._connected = now
            self._remember()
        awaited = awaited if is_connected else "a validator; the job may be paused or finished"
        is_in_use = not is_connected and IN_USE in self.client.failures.copy().values()
        awaited = "its invitation" if is_in_use else awaited
        if awaited != self._awaited:
            self._awaited = awaited
            self._report_at = now + _REPORTS[0] * (not is_in_use)
        elif awaited and now > self._report_at:
            self._report_at = now + _REPORTS[1]
            self._say(f"is waiting for {awaited}" + f" ({self.failures()})" * (not is_connected))
        return now - self._connected

    def failures(self) -> str:
        found = [f"{address}: {why}" for address, why in self.client.failures.copy().items()]
        return "; ".join(found[:4]) or "no answer yet"

    def _remember(self) -> None:
        """So that a restart finds the job without the founder. A rank's links do that too."""
        known = {rank: some[:2] for rank, some in self.client.addresses.copy().items()}
        if not self.invitation.ranks and known.keys() - self._remembered.keys():
            self._remembered |= known
            with contextlib.suppress(OSError, ValueError):
                self._folder.remember(known, "")
