"""Passes a generated secret through the store, which anybody can read.

The issuer publishes an X25519 key. Each other process appends its rank and its own key to a list,
and finds the secret in an entry that only it can decrypt. A rank gets the secret once, and only
while the job starts. Afterwards, the store has just a fingerprint, by which a restarted process
finds the secret in the private folder of its machine.
"""

import contextlib
import hmac
import pathlib
import re
import secrets
import threading
from collections.abc import Callable, Iterable
from typing import Any

from papilio import _native
from papilio._membership.invitations import files

Call = Callable[..., Any]  # takes the name of a store's method, and its arguments

FINGERPRINT = "papilio/secret"
ISSUER = "papilio/secret/issuer"  # its key, or one of the next two
GIVEN = "given"  # by the user
_CLOSED = "closed"
_USED = "used"  # the answer to a rank's second request
_KEY = re.compile(r"[0-9a-f]{64}")
_REQUEST = re.compile(r"^(\d{1,6}) ([0-9a-f]{64})$", re.MULTILINE | re.ASCII)
_MOST_FILES = 1000
_SHORTEST_POLL = 0.002  # seconds, like the two below
_LONGEST_POLL = 0.1
_FAREWELL = 2.0


def calls_to(store: object) -> Call:
    return lambda method, *arguments: getattr(store, method)(*arguments)


def text(call: Call, key: str) -> str:
    return str(call("get", key).decode(errors="replace")) if call("check", [key]) else ""


def pause_after(waited: float) -> float:
    """Seconds between two looks at the store."""
    return min(max(waited / 10, _SHORTEST_POLL), _LONGEST_POLL)


def fingerprint(secret: str) -> str:
    return hmac.new(secret.encode(), b"fingerprint", "sha256").hexdigest()


def path_of(mark: str) -> pathlib.Path:
    """The file of the secret with that fingerprint."""
    return files.home() / "secrets" / mark[:32]


def kept(mark: str) -> str:
    """Returns the secret with that fingerprint, or an empty string if this machine lacks it."""
    if _KEY.fullmatch(mark):
        with contextlib.suppress(OSError):
            secret = path_of(mark).read_text(errors="replace").strip()
            return secret if fingerprint(secret) == mark else ""
    return ""


def _keep(secret: str) -> str:
    """Without a writable folder, a job runs, but its processes cannot rejoin it."""
    path = path_of(fingerprint(secret))
    with contextlib.suppress(OSError):
        if not path.exists():
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            files.replace(path, secret + "\n")
        if len(paths := list(path.parent.iterdir())) > _MOST_FILES:
            for old in sorted(paths, key=lambda one: one.stat().st_mtime)[: -_MOST_FILES // 2]:
                old.unlink()
    return secret


def generate() -> str:
    return _keep(secrets.token_hex(32))


def _crypt(seed: bytes, peer: str, answer_key: str, data: str) -> str:
    """Each pair of keys encrypts one secret. Its fingerprint shows a change. Raises ValueError."""
    shared = _native.keys().shared_key(seed, bytes.fromhex(peer))
    pad = hmac.digest(shared, answer_key.encode(), "sha256")
    return bytes(a ^ b for a, b in zip(pad, bytes.fromhex(data), strict=True)).hex()


class Issuer:
    """Call ``offer()``, and then ``start()`` or ``close()``."""

    def __init__(self, call: Call, ranks: Iterable[int]) -> None:
        self.open_ranks = set(ranks)  # that may still get the secret
        self._call = call
        self._seed = secrets.token_bytes(32)
        self._key: str = _native.keys().exchange_key(self._seed).hex()
        self._read = 0  # characters of the list of requests
        self._ending = threading.Event()
        self._thread: threading.Thread | None = None

    def offer(self, only_if_first: bool = False) -> bool:
        if only_if_first:
            return bool(self._call("compare_set", ISSUER, "", self._key) == self._key.encode())
        self._call("set", ISSUER, self._key)
        return True

    def applicants(self) -> set[int]:
        return {int(rank) for rank, _ in _REQUEST.findall(self._requests())} & self.open_ranks

    def _requests(self) -> str:
        return text(self._call, f"{ISSUER}/{self._key}")

    def start(self, secret: str, lasts: Callable[[float], bool]) -> None:
        """Answers on a thread until ``close()``, or until ``lasts`` rejects the seconds since the
        last answer."""
        self._call("set", FINGERPRINT, fingerprint(secret))
        self._thread = threading.Thread(
            target=self._run, args=(secret, lasts), name="papilio-secret", daemon=True
        )
        self._thread.start()

    def _run(self, secret: str, lasts: Callable[[float], bool]) -> None:
        idle = 0.0
        with contextlib.suppress(RuntimeError):  # the store has ended, and the job's start with it
            while lasts(idle) and not self._ending.wait(pause := pause_after(idle)):
                idle = 0.0 if self.answer(secret) else idle + pause
            self._withdraw()

    def answer(self, secret: str) -> bool:
        """Returns whether a rank has got the secret."""
        requests, before = self._requests(), len(self.open_ranks)
        # Of several requests for one rank, the earlier ones are from processes that have ended.
        for rank, key in reversed(_REQUEST.findall(requests[self._read :])):
            name, answer = f"{ISSUER}/{self._key}/{key}", _USED
            if int(rank) in self.open_ranks:
                with contextlib.suppress(ValueError):
                    answer = _crypt(self._seed, key, name, secret)
                    self.open_ranks.remove(int(rank))
            self._call("compare_set", name, "", answer)
        self._read = len(requests)
        return len(self.open_ranks) < before

    def _withdraw(self) -> None:
        self._call("compare_set", ISSUER, self._key, _CLOSED)

    def close(self) -> None:
        self._ending.set()
        if self._thread is None:
            self._withdraw()
        else:
            self._thread.join(_FAREWELL)


class Request:
    def __init__(self, rank: int, known: Callable[[str], str] = kept) -> None:
        """``known`` returns the secret with a fingerprint, as ``kept()`` does."""
        self._rank = rank
        self._known = known
        self._seed = secrets.token_bytes(32)
        self._key: str = _native.keys().exchange_key(self._seed).hex()
        self._issuer = ""

    def poll(self, call: Call, may_be_stale: bool = False) -> str | None:
        """Returns None while it has to wait, and an empty string if the secret is out of reach.

        If the store's entries ``may_be_stale``, only an answer counts.
        """
        mark, issuer = text(call, FINGERPRINT), text(call, ISSUER)
        is_open = _KEY.fullmatch(issuer) is not None
        if is_open and issuer != self._issuer:
            self._issuer = issuer
            call("append", f"{ISSUER}/{issuer}", f"{self._rank} {self._key}\n")
        name = f"{ISSUER}/{self._issuer}/{self._key}"
        if self._issuer and (answer := text(call, name)):
            mark = text(call, FINGERPRINT)
            with contextlib.suppress(ValueError):
                if fingerprint(secret := _crypt(self._seed, self._issuer, name, answer)) == mark:
                    return _keep(secret)
            return self._known(mark)
        if may_be_stale or not mark:
            return "" if issuer == GIVEN else None
        return self._known(mark) or (None if is_open else "")
