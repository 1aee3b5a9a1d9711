"""Collects a window's samples and audits for the ledger, and keeps convicted members out."""

import dataclasses
import json
from collections.abc import Mapping
from typing import Any

from papilio._backend.group import roles
from papilio._ledger import bans
from papilio._ledger.ledger import Audit, Balance, Ledger, MinerEntry
from papilio._membership.membership import Membership
from papilio._state.records import Record
from papilio._state.replica import Replica

WINDOW = 50  # steps
_LONGEST_REASON = 250  # characters, so that the ledger has room for the time of a pardon


@dataclasses.dataclass
class _Window(Record):
    steps: int = 0
    samples: dict[int, int] = dataclasses.field(default_factory=dict)
    unverified: dict[int, int] = dataclasses.field(default_factory=dict)
    convicted: dict[int, str] = dataclasses.field(default_factory=dict)
    miners: dict[tuple[int, int], MinerEntry] = dataclasses.field(default_factory=dict)

    def state_dict(self) -> dict[str, Any]:
        return super().state_dict() | {"miners": json.dumps(list(self.miners.values()))}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        entries = (MinerEntry(*fields) for fields in json.loads(state["miners"]))
        super().load_state_dict(state | {"miners": {one[:2]: one for one in entries}})


@dataclasses.dataclass
class _Pardons(Record):
    """They travel with the state, because the ledger of a rank that joins may be old."""

    times: dict[str, str] = dataclasses.field(default_factory=dict)  # by the members' ids


class Accounts:
    def __init__(
        self, membership: Membership, replica: Replica, path: Any, measures_miners: bool
    ) -> None:
        self.ledger = Ledger(membership.group, path, measures_miners)
        self.audits: list[Audit] = []  # this rank's, in the open window
        self.convicted: dict[str, str] = {}  # the reasons, by the members' ids
        self._membership = membership
        self._group = membership.group
        self._position = replica.position
        self._window = replica.runtime["window"] = _Window()
        self._pardons = replica.runtime["pardons"] = _Pardons()
        membership.awaits_pardon = self._awaits_pardon
        # A convicted rank then exits instead of waiting in vain. Over links, the validators tell
        # it, and they also know whether it has been pardoned since.
        if not membership.was_member and not membership.links:
            membership.bar(self.ledger.convicted())

    def begin(self) -> None:
        """A collective. A validator's ledger may be newer than the checkpoint."""
        own = json.dumps([self.ledger.convicted(), self.ledger.pardons(awaited=True)])
        known = self._group.gather_bytes(own.encode()).validators.values()
        convictions, pardons = zip(*map(json.loads, known), strict=True)
        self._pardons.times = bans.latest(*pardons)
        self.ledger.on_view()
        self._enforce(*convictions)

    def balances(self) -> dict[int, Balance]:
        """A collective. Returns what the job's ledger has for DiLoCo's miners, by invitation."""
        self.ledger.catch_up()
        return self.ledger.balances()

    def on_view(self) -> None:
        self.ledger.on_view()
        self._enforce()

    def _enforce(self, *more: Mapping[str, str]) -> None:
        position = self._position
        position.convicted = bans.standing(
            self._pardons.times, position.convicted, self.convicted, *more
        )
        self.convicted = position.convicted
        self._membership.bar(self.convicted)

    def _awaits_pardon(self, member: str) -> bool:
        pardon = self.ledger.pardons(awaited=True).get(member)
        return not bans.stands(self.convicted.get(member, ""), pardon)

    def count(self, samples: Mapping[int, int], steps: int = 1) -> None:
        window = self._window
        window.steps += steps
        for rank, number in samples.items():
            window.samples[rank] = window.samples.get(rank, 0) + number

    def withhold(self, samples: Mapping[int, int]) -> None:
        """Marks samples of this window or of earlier ones as unverified."""
        unverified = self._window.unverified
        for rank, number in samples.items():
            unverified[rank] = unverified.get(rank, 0) + number

    def convict(self, rank: int, reason: str) -> None:
        pardon = self._pardons.times.get(roles.identity(self._group, rank).id)
        self._window.convicted[rank] = bans.reason(reason[:_LONGEST_REASON], pardon)
        self._membership.say(f"rank {rank} is convicted: it {reason}")

    def credit(self, entry: MinerEntry, closes: bool = False) -> None:
        """All validators call it alike. With ``closes``, the window ends at the next boundary."""
        window = self._window
        if known := window.miners.get(entry[:2]):
            entry = entry._replace(
                name=entry.name or known.name,
                home=entry.home if entry.link or known.home < 0 else known.home,
                samples=known.samples + entry.samples,
                verified=known.verified + entry.verified,
                failed=known.failed + entry.failed,
                link=entry.link or known.link,
                audits=(*known.audits, *entry.audits),
                trials=(*known.trials, *entry.trials),
                convicted=entry.convicted or known.convicted,
            )
        window.miners[entry[:2]] = entry
        window.steps += WINDOW * closes

    def convict_miner(self, entry: MinerEntry, who: str, reason: str) -> None:
        why = bans.reason(reason[:_LONGEST_REASON], self._pardons.times.get(entry.id))
        self.credit(entry._replace(convicted=why), closes=True)
        self._enforce({entry.id: why})
        self._membership.say(f"{who} is convicted: it {reason}")

    def close_window(self, last: bool = False) -> bool:
        """A collective between two steps, if the window is over. Returns whether it was."""
        window = dataclasses.replace(self._window)
        due = window.convicted or window.steps >= (1 if last else WINDOW)
        if not due or not self._membership.joined:
            return False
        audits, self.audits = self.audits, []
        self._window.load_state_dict(_Window().state_dict())
        ids = {roles.identity(self._group, r).id: why for r, why in window.convicted.items()}
        seen = (window.samples, audits, window.convicted, window.unverified)
        for entry in self.ledger.close_window(
            self._position.step, *seen, [*window.miners.values()]
        ):
            self.credit(entry)
        banned = self.convicted
        self._pardons.times = bans.latest(self._pardons.times, self.ledger.pardons())
        self._enforce(self.ledger.convicted(), ids)
        for member in banned.keys() - self.convicted.keys():
            self._membership.say(f"the job's owner has pardoned {member}, which may join again")
        if window.convicted:
            self._position.saved_step, self._position.saved = -1, None  # makes a checkpoint due
            self._membership.assemble()  # so that the convicted ranks are dealt no more data
        return True
