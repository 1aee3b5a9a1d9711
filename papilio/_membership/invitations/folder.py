"""What a host stores about one job: keys, addresses, bindings and the owner's decisions."""

import fcntl
import os
import pathlib
import secrets
from collections.abc import Iterable

from papilio._membership.invitations import bindings, decisions, files, revocations
from papilio._membership.invitations.bindings import Binding
from papilio._membership.invitations.decisions import Decision
from papilio._membership.invitations.invitation import Invitation, job_id


class JobFolder:
    """Methods raise OSError or ValueError if a file cannot be used."""

    def __init__(self, owner: bytes) -> None:
        self.path = files.home() / "jobs" / job_id(owner)
        self._members = self.path / "members.json"
        self._decisions = self.path / "decisions.json"
        self._bindings = self.path / "bindings.json"

    def keep(self, invitation: Invitation) -> pathlib.Path:
        path = self.path / f"{invitation.serial}.invite"
        with files.locked(self.path):
            files.replace(path, invitation.text)
        return path

    def member_seed(self, serial: int) -> bytes:
        return self._seed(self.path / f"member-{serial}.key")

    def applicant_seed(self) -> bytes:
        """The private key with which this host applies to an open job."""
        return self._seed(self.path / "applicant.key")

    def use_applicant_key(self, serial: int) -> None:
        """Makes it the member's key too, because the founder knows a volunteer by that one."""
        seed = self.applicant_seed()
        with files.locked(self.path):
            files.write(self.path / f"member-{serial}.key", {"seed": seed.hex()})

    def _seed(self, path: pathlib.Path) -> bytes:
        with files.locked(self.path):
            if not path.exists():
                files.write(path, {"seed": secrets.token_hex(32)})
            return bytes.fromhex(files.read(path)["seed"])

    def recall(self) -> tuple[dict[int, list[str]], str]:
        """Returns the addresses of every rank that this host has met, and the revocations."""
        stored = files.read(self._members) or {"addresses": {}, "revoked": ""}
        return {int(rank): known for rank, known in stored["addresses"].items()}, stored["revoked"]

    def remember(self, addresses: dict[int, list[str]], revoked: str) -> None:
        with files.locked(self.path):
            known, earlier = self.recall()
            content = {
                "addresses": {str(rank): one for rank, one in (known | addresses).items()},
                "revoked": revocations.newest(earlier, revoked),
                "validators": sorted(self.validators()),
            }
            files.write(self._members, content)

    def validators(self) -> set[int]:
        """The ranks of other hosts' validators that had not left when the founder last ran."""
        return set(map(int, (files.read(self._members) or {}).get("validators", ())))

    def set_validators(self, ranks: Iterable[int]) -> None:
        with files.locked(self.path):
            stored = files.read(self._members) or {"addresses": {}, "revoked": ""}
            files.write(self._members, stored | {"validators": sorted(ranks)})

    def decisions(self) -> tuple[Decision, ...]:
        return tuple(Decision(**one) for one in files.read(self._decisions) or ())

    def add_decisions(self, more: Iterable[Decision]) -> None:
        with files.locked(self.path):
            merged = decisions.newest([*self.decisions(), *more])
            files.write(self._decisions, [one._asdict() for one in merged])

    def bindings(self) -> dict[int, Binding]:
        return {one.serial: one for one in bindings.parse(files.read(self._bindings) or [])}

    def bindings_version(self) -> tuple[int, ...]:
        """Changes whenever their file does."""
        try:
            status = self._bindings.stat()
        except OSError:
            return ()
        return status.st_ino, status.st_mtime_ns, status.st_size

    def add_bindings(self, more: Iterable[Binding]) -> dict[int, Binding]:
        """Returns all that are stored now."""
        with files.locked(self.path):
            stored = self.bindings()
            if (merged := bindings.merged(stored, more)) != stored:
                files.write(self._bindings, sorted(merged.values()))
        return merged


class RankLock:
    """Held by the process that runs a rank, so the next holder knows that this process has ended.

    Forked children, such as the workers of a data loader, do not inherit a POSIX lock.
    """

    def __init__(self, folder: JobFolder, rank: int) -> None:
        """Raises BlockingIOError while another process has the lock."""
        self._descriptor = files.open_private(folder.path / f"rank-{rank}.lock")
        try:
            fcntl.lockf(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            self.close()
            raise
        # A copy of the file, on this host or another, proves nothing about the original's holder.
        boot = pathlib.Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        status = os.fstat(self._descriptor)
        self._origin = f"{files.FORMAT} {boot} {status.st_dev} {status.st_ino}"

    def predecessor(self) -> str:
        """Returns the record of the previous holder, or "" if it said goodbye or is unknown."""
        text = os.pread(self._descriptor, 4096, 0).decode(errors="replace")
        origin, _, record = text.partition("\n")
        return record if origin == self._origin else ""

    def write(self, record: str) -> None:
        os.ftruncate(self._descriptor, 0)
        os.pwrite(self._descriptor, f"{self._origin}\n{record}".encode(), 0)

    def close(self) -> None:
        os.close(self._descriptor)
