"""Measures upload rates at the receiving validator.

The link plan cannot serve for scores, because each member reports its own rate there. Nor can the
training traffic, which runs at the pace of the slowest member.
"""

import itertools
import time
from collections.abc import Collection, Mapping, Sequence

from papilio._backend.group.group import Group
from papilio._ledger.tally import Account

_SECONDS = 3.0  # for which a member sends
_COUNTED = (0.8, 2.8)  # TCP needs time to fill the link, and the two ends begin at different times
_SAMPLE = 0.02
_PAUSE = 300.0  # seconds between measurements, once every member has been measured


def choose_pairs(
    members: Mapping[int, str],
    validators: Collection[int],
    accounts: Mapping[str, Account],
    due: bool,
) -> dict[int, int]:
    """Returns an observer for some ranks. ``members`` has their ids; no id takes part twice."""
    candidates = []
    for sender, observer in itertools.product(members, validators):
        account = accounts.get(members[sender], Account())
        usable = accounts.get(members[observer], Account()).convicted_at is None
        if usable and members[sender] != members[observer] and account.convicted_at is None:
            total = sum(map(len, account.rates.values()))
            by_observer = len(account.rates.get(members[observer], ()))
            candidates.append((total, sender in validators, by_observer, sender, observer))
    if not due and all(total for total, *_ in candidates):
        return {}
    pairs: dict[int, int] = {}
    busy: set[str] = set()
    for *_, sender, observer in sorted(candidates):
        if busy.isdisjoint(ends := (members[sender], members[observer])):
            busy.update(ends)
            pairs[sender] = observer
    return pairs


def rate_of(samples: Sequence[tuple[float, int]]) -> float:
    """Returns the slope of the upper convex hull of (seconds, bytes), halfway through the samples.

    After a lost packet, TCP holds the later bytes back and then delivers them at once. The count
    can therefore lag behind the link, but never lead it, and only its upper hull shows the rate.
    """
    middle = (samples[0][0] + samples[-1][0]) / 2
    earlier = [sample for sample in samples if sample[0] <= middle]
    later = [sample for sample in samples if sample[0] > middle]

    def tangent(start: float, start_bytes: int) -> float:
        return max((end_bytes - start_bytes) / (end - start) for end, end_bytes in later)

    return max(0, min(itertools.starmap(tangent, earlier)))


class Meter:
    def __init__(self, group: Group) -> None:
        self._group = group
        self._measured = time.monotonic()

    def measure(
        self, members: Mapping[int, str], validators: list[int], accounts: Mapping[str, Account]
    ) -> dict[int, float]:
        """A collective. Returns the rates that this rank has observed, if any were due."""
        group, me = self._group, self._group.rank
        due = time.monotonic() > self._measured + _PAUSE
        pairs = choose_pairs(members, validators, accounts, due)
        rows = group.gather([pairs.get(rank, -1) for rank in range(group.size)]).everyone
        chosen = next((rows[rank] for rank in validators if rank in rows), [])
        pairs = {rank: int(to) for rank, to in enumerate(chosen) if rank in rows and to in rows}
        if not pairs:
            return {}
        records, rates = group.view().records, {}
        self._measured = time.monotonic()
        sender = next((rank for rank, observer in pairs.items() if observer == me), None)
        if me in pairs:
            group.network().measure([records[pairs[me]]], _SECONDS)
        elif sender is not None and (rate := self._observe(records[sender])) is not None:
            rates[sender] = rate
        # A rank that entered the next collective early would find the others slow.
        time.sleep(max(0, self._measured + _SECONDS - time.monotonic()))
        survivors = group.gather().everyone
        return {rank: rate for rank, rate in rates.items() if rank in survivors}

    def _observe(self, record: str) -> float | None:
        network, samples = self._group.network(), []
        time.sleep(_COUNTED[0])
        while time.monotonic() < self._measured + _COUNTED[1]:
            links = [link for link in network.links() if link["record"] == record]
            samples += [(time.monotonic(), link["received"]) for link in links]
            time.sleep(_SAMPLE)
        return rate_of(samples) if len(samples) > 10 else None
