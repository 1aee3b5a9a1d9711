"""Where a rank finds the owner's decisions that it has to write into the ledger.

With invitations, they arrive signed. Any other job belongs to those who run it, so a pardon waits
beside the ledger, and the rank signs it with the owner's key that the job's secret gives.
"""

import contextlib
import pathlib

from papilio._membership.invitations import decisions, files
from papilio._membership.invitations.decisions import Decision
from papilio._membership.invitations.folder import JobFolder


def _beside(ledger: pathlib.Path) -> pathlib.Path:
    return ledger.with_name(f"{ledger.name}.pardons")


def request_pardon(ledger: pathlib.Path, member: str) -> None:
    """Raises OSError or ValueError."""
    times = files.read(_beside(ledger)) or {}
    files.write(_beside(ledger), times | {member: decisions.time_after(times.values())})


def of_owner(owner: bytes) -> list[Decision]:
    with contextlib.suppress(OSError, ValueError):  # those who write the file report its faults
        return [decisions.verify(owner, one._asdict()) for one in JobFolder(owner).decisions()]
    return []


def beside_ledger(ledger: pathlib.Path, owner_seed: bytes) -> list[Decision]:
    with contextlib.suppress(OSError, ValueError):
        times = files.read(_beside(ledger)) or {}
        return [decisions.sign(owner_seed, at, decisions.PARDON, who) for who, at in times.items()]
    return []
