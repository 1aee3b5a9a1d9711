"""Collects a window's samples and audits for the ledger, and keeps convicted members out."""

import dataclasses
import json
from collections.abc import Mapping
from typing import Any

from papilio._group import roles
from papilio._ledger.ledger import Audit, Ledger
from papilio._membership.membership import Membership
from papilio._state.records import Record
from papilio._state.replica import Replica

WINDOW = 50  # steps


@dataclasses.dataclass
class _Window(Record):
    steps: int = 0
    samples: dict[int, int] = dataclasses.field(default_factory=dict)
    convicted: dict[int, str] = dataclasses.field(default_factory=dict)


class Accounts:
    def __init__(self, membership: Membership, replica: Replica, path: Any) -> None:
        self.ledger = Ledger(membership.group, path)
        self.audits: list[Audit] = []  # this rank's, in the open window
        self.convicted: dict[str, str] = {}  # the reasons, by the members' ids
        self._membership = membership
        self._group = membership.group
        self._position = replica.position
        self._window = replica.runtime["window"] = _Window()
        if not membership.was_member:  # a convicted rank then exits instead of waiting in vain
            membership.bar(self.ledger.convicted())

    def begin(self) -> None:
        """A collective. A validator's ledger may be newer than the checkpoint."""
        known = self._group.gather_bytes(json.dumps(self.ledger.convicted()).encode())
        for text in known.validators.values():
            self.convicted |= json.loads(text)
        self.on_view()

    def on_view(self) -> None:
        self.ledger.on_view()
        self._enforce()

    def _enforce(self) -> None:
        self.convicted = self._position.convicted = self._position.convicted | self.convicted
        self._membership.bar(self.convicted.keys())

    def count(self, samples: Mapping[int, int], steps: int = 1) -> None:
        window = self._window
        window.steps += steps
        for rank, number in samples.items():
            window.samples[rank] = window.samples.get(rank, 0) + number

    def convict(self, rank: int, reason: str) -> None:
        self._window.convicted[rank] = reason
        self._membership.say(f"rank {rank} is convicted: it {reason}")

    def close_window(self, last: bool = False) -> bool:
        """A collective between two steps, if the window is over. Returns whether it was."""
        window = dataclasses.replace(self._window)
        due = window.convicted or window.steps >= (1 if last else WINDOW)
        if not due or not self._membership.joined:
            return False
        audits, self.audits = self.audits, []
        self._window.load_state_dict(_Window().state_dict())
        ids = {roles.identity(self._group, r).id: why for r, why in window.convicted.items()}
        self.ledger.close_window(self._position.step, window.samples, audits, window.convicted)
        self.convicted = self.convicted | self.ledger.convicted() | ids
        self._enforce()
        if window.convicted:
            self._position.saved_step = -1  # makes a checkpoint due
            self._membership.assemble()  # so that the convicted ranks are dealt no more data
        return True
