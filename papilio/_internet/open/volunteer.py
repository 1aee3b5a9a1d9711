"""Takes a volunteer from a join code to an invitation and the job's files."""

import dataclasses
import functools
import pathlib
import random
import time
from collections.abc import Callable
from typing import TypeVar

from papilio._internet.open import channel, consent, manifest, packages
from papilio._internet.open.caller import Caller, Unreachable
from papilio._internet.open.manifest import Manifest
from papilio._internet.open.workspace import Workspace
from papilio._ledger.display import plain
from papilio._membership.invitations import files, invitation
from papilio._membership.invitations.folder import JobFolder
from papilio._membership.invitations.join_code import JoinCode

_PAUSES = (0.5, 15.0)  # the least and most seconds between calls
_Result = TypeVar("_Result")


@dataclasses.dataclass
class _Record:
    """What a volunteer need not repeat when it returns."""

    manifest: str = ""  # the one that it has agreed to
    invitation: str = ""
    folder: str = ""
    name: str = ""
    proof: str = ""


class Volunteer:
    """Methods raise OSError, or ValueError with a message for the user."""

    def __init__(self, code: JoinCode, timeout: float, say: Callable[[str], None]) -> None:
        self._code, self._timeout, self._say = code, timeout, say
        self._home = JobFolder(code.owner)
        self._caller = Caller(code, self._home.applicant_seed())
        self._path = self._home.path / "volunteer.json"
        self._record = _Record(**files.read(self._path) or {})
        self._is_offline = False

    @property
    def folder(self) -> pathlib.Path:
        return pathlib.Path(self._record.folder)

    def configure(self, folder: str | None, name: str | None, proof: str | None) -> None:
        """None keeps the value of the previous start."""
        record = self._record
        folder = folder or record.folder or f"papilio-{self._code.job[:8]}"
        record.folder = str(pathlib.Path(folder).expanduser().resolve())
        record.name = record.name if name is None else name.strip()
        record.proof = record.proof if proof is None else " ".join(proof.split())
        channel.check_application(record.name, record.proof)

    def agree(self, accepted: str | None) -> Manifest:
        """Until the volunteer has agreed, only the code is saved, and not where it would run."""
        record = self._record
        old = manifest.parse(record.manifest.encode()) if record.manifest else None
        new = self._current_manifest(old)
        if asks := new != old or (accepted or new.digest).strip().lower() != new.digest:
            self._fetch(review := self._home.path / "review", new, only_source=True)
            consent.show(self._code.job, new, old if old != new else None, self.folder, review)
        packages.require(new.packages)
        if asks:
            consent.ask(new.digest, accepted)
            record.manifest = new.encode().decode()
            files.write(self._path, dataclasses.asdict(record))
        return new

    def _current_manifest(self, old: Manifest | None) -> Manifest:
        fetch = functools.partial(self._caller.fetch_manifest, old)
        if not (old and self._record.invitation):
            return self._retry(fetch)
        try:
            return fetch()
        except Unreachable as error:
            self._say(
                f"the founder does not answer ({error}), so the job may be paused or finished. "
                "This host waits for any validator, using the earlier invitation; press Ctrl-C to "
                "stop"
            )
            self._is_offline = True
            return old

    def enter(self, agreed: Manifest) -> invitation.Invitation:
        """Applies, and then completes the folder."""
        record = self._record
        if not self._is_offline:
            apply = functools.partial(self._caller.apply, agreed.digest, record.name, record.proof)
            record.invitation = self._retry(apply).text
        files.write(self._path, dataclasses.asdict(record))
        invited = invitation.parse(record.invitation)
        self._home.use_applicant_key(invited.serial)
        self._say(f"this host is admitted as {plain(invited.name)}, and works in {self.folder}")
        self._fetch(self.folder, agreed, only_source=False)
        return invited

    def _fetch(self, folder: pathlib.Path, agreed: Manifest, only_source: bool) -> None:
        workspace = Workspace(folder, agreed, self._say, only_source)
        self._retry(lambda: workspace.download(self._caller), lambda: workspace.received)

    def _retry(self, call: Callable[[], _Result], progress: Callable[[], int] = int) -> _Result:
        """The timeout begins again whenever ``progress`` has changed."""
        seen, deadline, pause = -1, 0.0, 0.0
        while True:
            try:
                return call()
            except Unreachable as error:
                if progress() != seen:
                    seen, deadline, pause = progress(), time.monotonic() + self._timeout, _PAUSES[0]
                    self._say(f"is waiting for the founder, which is offline or busy ({error})")
                if (left := deadline - time.monotonic()) <= 0:
                    raise ValueError(
                        f"the founder has not answered for {self._timeout:g} s ({error}); ask the "
                        "job's owner whether the job is running and that port is open"
                    ) from None
            time.sleep(min(left, pause * random.uniform(0.5, 1)))
            pause = min(2 * pause, _PAUSES[1])
