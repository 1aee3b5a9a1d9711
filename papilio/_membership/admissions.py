"""A member's side of the requests for admission. It applies ``admission_rules``."""

import functools
import time
from collections.abc import Collection, Mapping

from papilio import _native
from papilio._backend.group.group import Group
from papilio._backend.group.view import is_miner
from papilio._backend.runtime import _progress
from papilio._membership.admission_rules import OpenRequests, Request
from papilio._membership.discovery.discovery import Discovery


@functools.lru_cache(maxsize=1024)
def host_of(record: str) -> int:
    return _native.load().host_of(record)


class Admissions:
    """The training thread sets the public attributes, and the watch calls the methods."""

    def __init__(self, group: Group, wait: float) -> None:
        self.is_finishing = False  # the members are idle, so nobody gains from a delay
        self.last_boundary = time.monotonic()
        self._group = group
        self._report_every = wait / 4
        self._reported_at = 0.0
        self._reported_mark = _progress.latest()
        self._open = OpenRequests()
        self._ended: set[str] = set()  # a store keeps the requests of processes that have died
        self._generation = group.generation

    def report_work(self, discovery: Discovery) -> None:
        """Renews the applicants' ``wait`` while long work keeps this member from a boundary.

        Ordinary steps do not renew it, because an applicant should be admitted after one of them.
        """
        now = time.monotonic()
        if now - max(self.last_boundary, self._reported_at) < self._report_every:
            return
        if (mark := _progress.latest()) != self._reported_mark:
            self._reported_at = now
            self._reported_mark = mark
            discovery.publish_advance()

    def due(
        self,
        discovery: Discovery,
        records: Mapping[int, str],
        absent: Collection[int],
        running: Collection[int],
    ) -> list[dict[int, str]]:
        """Returns the parties that the next view should admit."""
        records = self._connected(records)
        if not records and self._generation == self._group.generation:
            return self._open.due(time.monotonic(), {}, {}, ())
        generation = self._group.generation
        view = self._group.view()
        if generation != self._generation:
            self._generation = generation
            for rank in view.members:
                self._open.forget(view.records[rank])
        requests = {
            rank: Request(
                record, (*sorted({rank, *discovery.party_of(rank)}),), record == view.records[rank]
            )
            for rank, record in records.items()
        }
        hosts = {
            rank: host_of(record)
            for rank in absent
            if (record := view.records[rank]) and not is_miner(record) and not self.is_finishing
        }
        return self._open.due(time.monotonic(), requests, hosts, running)

    def _connected(self, records: Mapping[int, str]) -> dict[int, str]:
        """Only these count, or else the first to connect would get a view of its own."""
        self._ended.intersection_update(records.values())
        alive = {rank: record for rank, record in records.items() if record not in self._ended}
        if not alive or self._group.meet(list(alive.values()))[0] == len(alive):
            return alive
        found = {}
        for rank, record in alive.items():
            connected, possible = self._group.meet([record])
            if connected:
                found[rank] = record
            elif not possible:
                self._ended.add(record)
        return found
