"""The owner's file of a job: its private key, its terms, and which invitation has which slots."""

import contextlib
import dataclasses
import os
import pathlib
import re
import secrets
import time
from collections.abc import Iterator

from papilio import _native
from papilio._membership.invitations import (
    addresses,
    bindings,
    decisions,
    files,
    invitation,
    revocations,
)
from papilio._membership.invitations.folder import JobFolder
from papilio._membership.invitations.invitation import (
    FOUNDER,
    LONGEST_NAME,
    MINER,
    VALIDATOR,
    Invitation,
)

DEFAULT_JOB = "default"
DEFAULT_SLOTS = 16
ROLES = (
    "A miner only contributes gradients, whereas a validator also averages them and serves the "
    "state, so a single one can ruin the model"
)
_MOST_ADDRESSES = 8  # of other members in an invitation


@dataclasses.dataclass
class Entry:
    name: str
    first: int
    count: int
    revoked: bool = False
    role: str = ""  # the founder and old files have none: a validator with a private name
    key: str = ""  # with which a volunteer has applied to an open job

    @property
    def ranks(self) -> range:
        return range(self.first, self.first + self.count)


@dataclasses.dataclass
class Owner:
    """Methods raise ValueError with a message for the user."""

    seed: str = dataclasses.field(repr=False)
    entries: list[Entry]  # by serial number
    slots: int = DEFAULT_SLOTS
    allow_pickle: bool = False
    announced: list[str] = dataclasses.field(default_factory=list)
    local: str = ""  # where processes on the founder's host reach rank 0

    @property
    def public_key(self) -> bytes:
        return _native.keys().public_key(bytes.fromhex(self.seed))

    def configure(self, slots: int | None, ranks: int, allow_pickle: bool) -> None:
        slots = slots or self.slots
        invited = [entry for entry in self.entries[1:] if not entry.revoked]
        if invited and (slots, allow_pickle) != (self.slots, self.allow_pickle):
            raise ValueError(
                f"this job's invitations were written for --slots {self.slots} "
                f"{'with' if self.allow_pickle else 'without'} --allow-pickle; start it with "
                "these options, or start another job with --job NAME"
            )
        if ranks > (free := min((entry.first for entry in invited if entry.count), default=slots)):
            raise ValueError(
                f"-n {ranks}: only {free} of the {slots} slots are free for this host; lower -n, "
                "or start another job with --job NAME and enough --slots"
            )
        self.slots, self.allow_pickle, self.entries[FOUNDER].count = slots, allow_pickle, ranks

    def invite(self, name: str, count: int, role: str) -> Invitation:
        if role not in (VALIDATOR, MINER):
            raise ValueError(f"the role {role!r} is unknown. {ROLES}")
        valid = [entry for entry in self.entries if not entry.revoked]
        if name.isdecimal() or not name.isprintable():
            raise ValueError(f"--name {name!r}: a name must be printable, and not a number")
        if name and any(entry.name == name for entry in valid):
            raise ValueError(f"{name!r} already has an invitation; revoke it, or use another name")
        if len(name.encode()) > LONGEST_NAME:
            raise ValueError(f"--name {name!r}: use at most {LONGEST_NAME} bytes")
        if role == MINER and self.allow_pickle:
            raise ValueError(
                "this job has --allow-pickle, which would let a miner run code on the validators; "
                "start a job without it"
            )
        taken = {rank for entry in valid for rank in entry.ranks}
        for first in range(self.slots - count + 1):
            if taken.isdisjoint(range(first, first + count)):
                self.entries.append(Entry(name, first, count, role=role))
                return self.issue(len(self.entries) - 1)
        raise ValueError(
            f"the job has no room for --ranks {count}: {len(taken)} of its {self.slots} slots are "
            "assigned, and a machine needs consecutive ones. `papilio revoke` frees slots"
            + (". Under DiLoCo, a miner needs none: pass --no-slot" if role == MINER else "")
        )

    def issue(self, serial: int) -> Invitation:
        seed, own = bytes.fromhex(self.seed), self.entries[serial]
        known, _ = JobFolder(self.public_key).recall()
        # A private address of the owner's network would lead elsewhere in the volunteer's.
        scope = max(map(addresses.scope, self.announced))
        members = [
            address
            for entry in self.entries[1:]
            if not entry.revoked and entry.ranks != own.ranks and entry.role != MINER
            for address in known.get(entry.first, [])
            if addresses.scope(address) >= scope
        ]
        revoked = [number for number, entry in enumerate(self.entries) if entry.revoked]
        terms = {
            "slots": self.slots,
            "allow_pickle": self.allow_pickle,
            "founder": [self.local] if serial == FOUNDER else self.announced,
            "members": members[:_MOST_ADDRESSES],
            "revoked": revocations.sign(seed, revoked),
        }
        name = own.name if own.role else ""
        return invitation.issue(seed, serial, own.ranks, terms, own.role == MINER, name)

    def find(self, which: str, first: int = 1) -> int:
        """Takes a name, a serial number or an invitation's file, and returns the serial number."""
        serials = range(first, len(self.entries))
        found = [n for n in serials if which and which in (str(n), self.entries[n].name)]
        if not found and os.path.isfile(which):
            given = invitation.read(which)
            found = [n for n in serials if (n, self.public_key) == (given.serial, given.owner)]
        if not found:
            raise ValueError(f"{which!r} is no invitation to this job; see `papilio invite --list`")
        return found[-1]

    def revoke(self, which: str) -> int:
        """Takes and returns the same as ``find()``."""
        serial = self.find(which)
        self.entries[serial].revoked = True
        self.decide(decisions.REVOCATION, serial)
        return serial

    def release(self, serial: int, key: str = "") -> bindings.Binding:
        """Hands an invitation to ``key``, or else to the next key that uses it.

        The result is stored where the ranks of this host find it.
        """
        if self.entries[serial].revoked:
            raise ValueError(f"invitation {serial} is revoked; write a new one instead")
        folder = JobFolder(self.public_key)
        one = bindings.released(
            folder.bindings(), serial, bytes.fromhex(self.seed), time.time(), key
        )
        folder.add_bindings([one])
        return one

    def decide(self, kind: str, serial: int) -> None:
        """Signs a decision, and stores it where the ranks of this host find it."""
        folder, member = JobFolder(self.public_key), f"invitation {serial}"
        when = decisions.time_after(one.time for one in folder.decisions())
        folder.add_decisions([decisions.sign(bytes.fromhex(self.seed), when, kind, member)])


def path_of(job: str) -> pathlib.Path:
    if not re.fullmatch(r"\w[\w.-]{0,59}", job):
        raise ValueError(f"--job {job!r}: use up to 60 letters, digits, dots and hyphens")
    return files.home() / "owner" / f"{job}.key"


@contextlib.contextmanager
def edit(job: str, create: bool = False) -> Iterator[Owner]:
    """Saves the changes, unless the block raises."""
    path = path_of(job)
    with files.locked(path.parent):
        if stored := files.read(path):
            owner = Owner(**stored | {"entries": [Entry(**one) for one in stored["entries"]]})
        elif create:
            owner = Owner(secrets.token_hex(32), [Entry("(founder)", 0, 1)])
        else:
            others = ", ".join(sorted(one.stem for one in path.parent.glob("*.key")))
            raise ValueError(
                f"there is no job {job!r} in {path.parent}; run `papilio run --start` on this host "
                "first" + (f", or choose one of these with --job: {others}" if others else "")
            )
        yield owner
        changed = vars(owner) | {"entries": [vars(one) for one in owner.entries]}
        if changed != stored:
            files.write(path, changed, files.OWNERS_FORMAT)
