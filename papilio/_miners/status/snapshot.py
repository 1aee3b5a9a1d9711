"""The content of status.json. The file also carries the page's history over a restart."""

import contextlib
import json
import pathlib
from typing import NamedTuple

from papilio._membership.invitations.invitation import MINER, job_id

FILE = "status.json"
FORMAT = 2
READABLE = (1, FORMAT)  # the fields that version 1 lacks have defaults
COUNTED, SKIPPED, ABSENT = "counted", "skipped", "absent"
CONVICTED, REVOKED = "convicted", "revoked"
_IDLE_ROUNDS = 10  # after which a connected miner loses its place


class Member(NamedTuple):
    invitation: int
    name: str
    role: str  # "member" if this page has never had it in a round
    state: str  # in the latest round
    reason: str  # why it did not count
    last_counted: int | None  # a round
    void_audits: int = 0  # of earlier versions, which had such a verdict; `audits` omits them
    score: float = 0.0
    samples: int = 0
    paid_samples: int = 0
    audits: int = 0
    failed_audits: int = 0
    bytes_per_second: float | None = None
    rtt_seconds: float | None = None
    pending_samples: int = 0
    failed_samples: int = 0
    trials: int = 0
    failed_trials: int = 0

    @property
    def is_present(self) -> bool:
        return self.state in (COUNTED, SKIPPED)


class Point(NamedTuple):
    time: float  # seconds since 1970, as everywhere in this file
    round: int
    loss: float | None
    present: int  # members
    counted: int


class Event(NamedTuple):
    time: float
    round: int
    kind: str  # "started", "restarted", "joined", "returned", "left", "convicted" or "revoked"
    name: str


class Progress(NamedTuple):
    """A value is None if the script's loop or its data does not tell it."""

    step: int | None = None
    steps: int | None = None  # after which the loop ends
    epoch: int | None = None  # counts from 1
    epochs: int | None = None
    data_used: float | None = None  # the fraction of the dataset that has counted in this epoch


class Snapshot(NamedTuple):
    job: str
    code: str | None = None
    places: int | None = None
    running: bool = True
    time: float = 0.0
    round: int = 0
    samples: int = 0
    ledger_lines: int = 0
    ledger_hash: str = ""
    members: tuple[Member, ...] = ()
    history: tuple[Point, ...] = ()
    events: tuple[Event, ...] = ()
    finished: bool = False
    progress: Progress = Progress()
    noise_share: float | None = None

    def working_miners(self) -> list[int]:
        return [
            one.invitation
            for one in self.members
            if one.role == MINER and one.is_present
            if one.last_counted and self.round - one.last_counted <= _IDLE_ROUNDS
        ]

    def encode(self) -> str:
        tables = {name: [one._asdict() for one in getattr(self, name)] for name in _TABLES}
        fields = self._asdict() | tables | {"progress": self.progress._asdict()}
        return json.dumps({"format": FORMAT} | fields, allow_nan=False) + "\n"


_TABLES = {"members": Member, "history": Point, "events": Event}


def read(folder: pathlib.Path, owner: bytes) -> Snapshot | None:
    """Returns None unless the folder has a usable file of that owner's job."""
    with contextlib.suppress(OSError, ValueError, TypeError, LookupError):
        fields = dict(json.loads((folder / FILE).read_bytes()))
        if fields.pop("format") in READABLE and fields["job"] == job_id(owner):
            tables = {k: tuple(kind(**one) for one in fields[k]) for k, kind in _TABLES.items()}
            fields["progress"] = Progress(**fields.get("progress", {}))
            fields.update(tables)
            return Snapshot(**fields)
    return None
