"""Which requests the members put into their next view. The rules are pure.

Each admission pauses the training, so ranks that return together should enter in one view. They
wait for each other outside the job, while the members train on.

A *party* consists of the ranks that can train only together, such as those of a replica.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

# Seconds after the latest request from a host, for which it waits for the host's other ranks.
_FOR_SILENT = 1.0
_FOR_RUNNING = 5.0  # they send heartbeats, so they are in their first steps
_LONGEST_HOLD = 15.0  # after the first request
_FOR_PARTY = 10.0
_FORGET = 2.0  # over links, a request disappears for a moment with each view


class Request(NamedTuple):
    record: str
    party: tuple[int, ...]  # in ascending order, with the rank itself
    was_admitted: bool  # this same process has been in a view


class _Times(NamedTuple):
    first: float
    latest: float


class OpenRequests:
    def __init__(self) -> None:
        self._seen: dict[str, _Times] = {}  # by record

    def due(
        self,
        now: float,
        requests: Mapping[int, Request],
        hosts: Mapping[int, int],
        running: Collection[int],
    ) -> list[dict[int, str]]:
        """Returns the parties to admit, each with its records by rank.

        ``hosts`` has the former host of each absent rank that is worth waiting for, and ``running``
        the absent ranks that send heartbeats.
        """
        ages = self._ages(now, requests)
        held = _held(ages, hosts, running)
        parties = []
        for rank, request in sorted(requests.items()):
            asking = [
                r for r in request.party if r in requests and requests[r].party == request.party
            ]
            if rank != asking[0] or held.intersection(asking):
                continue
            if missing := set(request.party).difference(asking):
                # Only an admission tells these ranks that the rest of their party has died, or has
                # entered a view that they have missed.
                may_complete = missing.issubset(running) and not request.was_admitted
                if may_complete or min(ages[other] for other in asking) < _FOR_PARTY:
                    continue
            parties.append({other: requests[other].record for other in asking})
        return parties

    def forget(self, record: str) -> None:
        self._seen.pop(record, None)

    def _ages(self, now: float, requests: Mapping[int, Request]) -> dict[int, float]:
        ages = {}
        for rank, request in requests.items():
            first = self._seen.get(request.record, _Times(now, now)).first
            self._seen[request.record] = _Times(first, now)
            ages[rank] = now - first
        self._seen = {
            record: times for record, times in self._seen.items() if now - times.latest < _FORGET
        }
        return ages


def _held(
    ages: Mapping[int, float], hosts: Mapping[int, int], running: Collection[int]
) -> set[int]:
    """The ranks that have asked, and wait for other ranks of their host."""
    held: set[int] = set()
    for host in {hosts[rank] for rank in ages if rank in hosts}:
        ranks = {rank for rank in hosts if hosts[rank] == host}
        asking = ranks.intersection(ages)
        if missing := ranks - asking:
            limit = _FOR_SILENT if missing.isdisjoint(running) else _FOR_RUNNING
            waited = [ages[rank] for rank in asking]
            if min(waited) < limit and max(waited) < _LONGEST_HOLD:
                held |= asking
    return held
