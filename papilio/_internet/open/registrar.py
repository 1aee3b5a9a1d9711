"""Decides on applications, and keeps the volunteers' accounts in the owner's file."""

import concurrent.futures
import contextlib
import pathlib
import threading
import time
from collections.abc import Callable

from papilio._internet.open.limits import Places, RateLimit
from papilio._membership.invitations import decisions, owner
from papilio._membership.invitations.folder import JobFolder
from papilio._membership.invitations.invitation import LONGEST_NAME, MINER
from papilio._miners.status import snapshot
from papilio.admission import Applicant, Proven, Refused

ADMIT_SECONDS = 20.0
MOST_ACCOUNTS = 20_000  # because each new one rewrites the owner's file
_MOST_CALLS = 4  # of the admission function at a time
_NEW_KEYS = (32, 600.0)  # from one source: a burst, and the seconds for each further one


class Busy(Exception):
    """The applicant should call again in a moment."""


class Registrar:
    """Thread-safe. Methods raise Refused. A ``source`` stands for the caller's network."""

    def __init__(
        self,
        job: str,
        admit: Callable[[Applicant], object],
        places: int,
        status: pathlib.Path,
        warn: Callable[[str], None],
    ) -> None:
        self._job, self._admit, self._status, self._warn = job, admit, status, warn
        self._places, self._new_keys = Places(places), RateLimit(*_NEW_KEYS)
        self._lock, self._calls = threading.Lock(), threading.Semaphore(_MOST_CALLS)
        self._versions: dict[pathlib.Path, tuple[int, int]] = {}
        self._convicted: set[int] = set()
        self._load()

    def _load(self) -> None:
        with owner.edit(self._job) as job:
            self._owner = job
        self._by_key = {one.key: serial for serial, one in enumerate(job.entries) if one.key}
        self._by_name = {one.name: serial for serial, one in enumerate(job.entries)}

    def _has_changed(self, path: pathlib.Path) -> bool:
        known = self._versions.get(path)
        with contextlib.suppress(OSError):
            self._versions[path] = ((found := path.stat()).st_ino, found.st_mtime_ns)
        return self._versions.get(path) != known

    def _refresh(self) -> None:
        if edited := self._has_changed(owner.path_of(self._job)):
            self._load()
        if self._has_changed(self._status / snapshot.FILE) or edited:
            latest = snapshot.read(self._status, self._owner.public_key)
            members = latest.members if latest else []
            self._convicted = {one.invitation for one in members if one.state == snapshot.CONVICTED}
            revoked = {serial for serial, one in enumerate(self._owner.entries) if one.revoked}
            proven = [one.invitation for one in members if one.samples]
            working = latest.working_miners() if latest else []
            self._places.on_round(working, proven, self._convicted | revoked)

    def _is_pardoned(self, serial: int) -> bool:
        made = JobFolder(self._owner.public_key).decisions()
        kinds = [one.kind for one in made if one.member == f"invitation {serial}"]
        return kinds[-1:] == [decisions.PARDON]

    def _check(self, serial: int | None, source: str) -> None:
        if serial is not None:
            remedy = f"its owner can lift that with `papilio pardon {serial}`"
            revoked = self._owner.entries[serial].revoked
            # If a pardoned miner has been convicted again, the validators tell it.
            if (revoked or serial in self._convicted) and not self._is_pardoned(serial):
                raise Refused(f"this account is {'revoked' if revoked else 'convicted'}; {remedy}")
        if why := self._places.obstacle(serial, source, time.monotonic()):
            raise Refused(why)

    def check(self, key: str, source: str) -> None:
        """Refuses what it can without the admission function."""
        with self._lock:
            self._refresh()
            self._check(self._by_key.get(key), source)

    def on_download(self, key: str, source: str) -> None:
        """Only an admitted key gets the data, and it keeps its place meanwhile."""
        with self._lock:
            self._refresh()
            if (serial := self._by_key.get(key)) is None:
                raise Refused("only admitted volunteers get the job's data")
            self._check(serial, source)
            self._places.hold(serial, source, time.monotonic())

    def _ask_owner(self, applicant: Applicant) -> str:
        if not self._calls.acquire(timeout=ADMIT_SECONDS):
            raise Busy
        answer: concurrent.futures.Future = concurrent.futures.Future()

        def call() -> None:
            try:
                answer.set_result(self._admit(applicant))
            except BaseException as error:
                answer.set_exception(error)
            finally:
                self._calls.release()

        # An executor would keep the launcher from exiting while a call hangs.
        threading.Thread(target=call, name="papilio-admit", daemon=True).start()
        if not concurrent.futures.wait([answer], ADMIT_SECONDS).done:
            fault = f"has not answered within {ADMIT_SECONDS:g} s"
        elif isinstance(error := answer.exception(), Refused):
            raise Refused(str(error))  # the same object would keep the TLS session in a cycle
        elif error is not None:
            fault = f"has raised {type(error).__name__}: {error}"
        elif _is_name(name := answer.result()):
            return name
        else:
            fault = (
                f"has returned {name!r:.100}. It must raise Refused, or return a printable name of "
                f"at most {LONGEST_NAME} bytes that is not a number"
            )
        self._warn(f"an applicant is refused, because the admission function {fault}")
        raise Refused("its admission function has failed; try again later, or tell its owner")

    def _account_of(self, key: str, name: str) -> int | None:
        """A key cannot shed its record by giving another name."""
        if not isinstance(name, Proven) and key in self._by_key:
            return self._by_key[key]
        serial = self._by_name.get(name)
        if serial is not None and not (isinstance(name, Proven) and self._is_volunteer(serial)):
            raise Refused(f"the account {str(name)!r} belongs to another key; use another name")
        return serial

    def _is_volunteer(self, serial: int) -> bool:
        return bool(self._owner.entries[serial].key)

    def apply(self, applicant: Applicant, source: str) -> str:
        """Returns the text of a miner's invitation. It may also raise Busy."""
        self.check(applicant.key, source)
        name = self._ask_owner(applicant)
        with self._lock:
            self._refresh()
            self._check(serial := self._account_of(applicant.key, name), source)
            if serial is not None and self._owner.entries[serial].revoked:
                name, serial = self._owner.entries[serial].name, None
            if serial is None or self._owner.entries[serial].key != applicant.key:
                serial = self._register(serial, str(name), applicant.key, source)
            self._places.hold(serial, source, time.monotonic())
            return self._owner.issue(serial).text

    def _register(self, serial: int | None, name: str, key: str, source: str) -> int:
        if serial is None and len(self._owner.entries) > MOST_ACCOUNTS:
            raise Refused(f"it has reached its limit of {MOST_ACCOUNTS} accounts")
        if not self._new_keys.take(source, time.monotonic()):
            raise Refused("too many new keys have come from your address; try again later")
        try:
            with owner.edit(self._job) as job:
                if serial is None:
                    serial = job.invite(name, 0, MINER).serial
                else:  # the account moves to another machine
                    job.release(serial, key)
                job.entries[serial].key = key
        except (OSError, ValueError) as error:
            self._warn(f"an applicant is refused, because its account cannot be saved: {error}")
            raise Refused("its founder cannot save the account; tell its owner") from None
        self._refresh()
        return serial


def _is_name(name: object) -> bool:
    if not isinstance(name, str) or not name.isprintable() or name != name.strip():
        return False
    return 0 < len(name.encode()) <= LONGEST_NAME and not name.isdecimal()
